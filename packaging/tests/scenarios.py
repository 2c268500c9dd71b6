"""What a package for any language has to do, on a node of its own: each package's tests are these.

An app in the package's language does the steps: it opens a database as the package's page says, lets errors end it, and
takes `ACTION FILE` as arguments:

write       creates the table `t`, writes 50 rows, each in a transaction, and prints how many there are
write-much  does the same with a row of 2 MiB, which the node refuses at the `COMMIT`
returning   writes a row of 2 MiB by `INSERT … RETURNING` outside a transaction, without stepping that to completion
"""

import json
import os
import re
import signal
import socket
import socketserver
import subprocess
import tempfile
import threading
import time
import urllib.parse
import urllib.request
from contextlib import contextmanager
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs/reference"
QUIRE = os.environ["QUIRE"]
DEADLINE = 60
os.environ["AWS_EC2_METADATA_DISABLED"] = "true"


def free_port(kind):
    with socket.socket(socket.AF_INET, kind) as one:
        one.bind(("127.0.0.1", 0))
        return one.getsockname()[1]


class Node:
    """A node of one, whose directory has a name that URIs must escape."""

    def __init__(self, root):
        self.directory = Path(root) / "ä b?c=1&d#e%41"
        self.directory.mkdir()
        self.databases = self.directory / "data/db"
        subprocess.run([QUIRE, "extension", "--install", self.directory], check=True, stdout=subprocess.DEVNULL)
        self.http = f"127.0.0.1:{free_port(socket.SOCK_STREAM)}"
        command = [QUIRE, "node", "--data-dir", "data", "--max-transaction-mib", "1"]
        command += ["--http-addr", self.http, "--raft-addr", f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}"]
        self.log = self.directory / "node.log"
        with self.log.open("w") as log:
            self.process = subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log)
        deadline = time.monotonic() + DEADLINE
        while not (self.databases / "quire.sock").exists():
            assert self.process.poll() is None and time.monotonic() < deadline, self.log.read_text()
            time.sleep(0.02)

    def stop(self):
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()


@contextmanager
def node_of_version(version, databases):
    """Acts as a node that speaks another version of the gate protocol (vfs/src/gate/proto.rs)."""

    class Greeting(socketserver.BaseRequestHandler):
        def handle(self):
            self.request.recv(4096)
            self.request.sendall(bytes([4, 0, 0, 0, 1, 0, version, 0]))

    databases.mkdir()
    (databases / ".quire").touch()
    with socketserver.ThreadingUnixStreamServer(str(databases / "quire.sock"), Greeting) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield
        server.shutdown()


class Scenarios:
    """A package's tests: a `unittest.TestCase` that also derives from this, with these three."""

    #: The command that runs the app.
    app = []
    #: The package's page in `docs`, and the mark of its code blocks.
    page, language = "", ""

    def snippet(self, number, text):
        """The command that runs a code block of the page."""
        raise NotImplementedError

    @classmethod
    def setUpClass(cls):
        cls.root = tempfile.TemporaryDirectory(prefix="q")
        cls.addClassCleanup(cls.root.cleanup)
        cls.node = Node(cls.root.name)
        cls.addClassCleanup(cls.node.stop)
        gone = Node(tempfile.mkdtemp(dir=cls.root.name))
        gone.stop()
        # The extension gives a node 10 s to come back. The other tests run in that time.
        cls.early = cls.start("write", gone.databases / "app.db")
        cls.addClassCleanup(cls.early.kill)

    @classmethod
    def start(cls, action, file):
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen([*cls.app, action, str(file)], cwd=cls.node.directory, text=True, **pipes)

    def finish(self, app):
        """What the app prints."""
        output, errors = app.communicate(timeout=DEADLINE)
        self.assertEqual(app.returncode, 0, errors)
        return output.strip()

    def assert_fails(self, app, *texts):
        """The app ends with an error that has these texts, and its user sees them."""
        output, errors = app.communicate(timeout=DEADLINE)
        self.assertNotEqual(app.returncode, 0, output)
        for text in texts:
            self.assertIn(text, errors)

    def test_the_page_is_right(self):
        blocks = re.findall(rf"^```{self.language}\n(.*?)^```$", (DOCS / self.page).read_text(), re.M | re.S)
        self.assertTrue(blocks)
        for number, text in enumerate(blocks):
            with self.subTest(text):
                command = self.snippet(number, text)
                done = subprocess.run(command, cwd=self.node.directory, text=True, capture_output=True, timeout=DEADLINE)
                self.assertEqual(done.returncode, 0, done.stderr)
                # A comment `// prints X` or `# prints X` says what the block prints.
                for line in re.findall(r"(?://|#) prints (.*)", text):
                    self.assertIn(line, done.stdout.splitlines())

    def test_two_processes_write(self):
        file = self.node.databases / "two.db"
        counts = [self.finish(app) for app in [self.start("write", file), self.start("write", file)]]
        self.assertIn("100", counts)
        # The node has them, too.
        query = urllib.parse.urlencode({"db": "two", "q": "SELECT count(*) FROM t"})
        with urllib.request.urlopen(f"http://{self.node.http}/db/query?{query}", timeout=DEADLINE) as response:
            self.assertEqual(json.load(response)["results"][0]["values"], [[100]])

    def test_a_refused_commit_says_why(self):
        app = self.start("write-much", self.node.databases / "large.db")
        self.assert_fails(app, "--max-transaction-mib")

    def test_a_refused_commit_of_a_statement_with_returning_is_raised(self):
        # The text is that of the exception, not only of the extension's log.
        self.assert_fails(self.start("returning", self.node.databases / "large.db"), "is full: commit to large")

    def test_a_bad_name_says_which_are_good(self):
        name = "ä b?c=1&d#e%41.db"
        self.assert_fails(self.start("write", self.node.databases / name), name, "use 1 to 64 letters")

    def test_a_file_of_no_node_stays_away(self):
        file = Path(self.root.name) / "plain.db"
        self.assert_fails(self.start("write", file), "is not a node's database directory", "--data-dir")
        self.assertFalse(file.exists())

    def test_a_node_of_another_version_is_refused(self):
        databases = Path(self.root.name) / "other"
        with node_of_version(99, databases):
            self.assert_fails(self.start("write", databases / "app.db"), "the node speaks gate protocol 99")

    def test_what_is_away_is_named(self):
        self.assert_fails(self.early, "no node is listening at", "start it with `quire node`")
