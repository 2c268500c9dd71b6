"""A node on loopback, and an environment with the built wheel, in which tests run programs as a user would."""

import os
import re
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parent.parent
REPOSITORY = PACKAGE.parent.parent
WAIT_TIMEOUT = 30
os.environ["AWS_EC2_METADATA_DISABLED"] = "true"


def pytest_addoption(parser):
    parser.addoption("--binary", type=Path, default=REPOSITORY / "target/release/quire", help="the program `quire`")


def snippets(heading):
    """The code blocks of docs/reference/python.md below a heading, as they stand."""
    page = (REPOSITORY / "docs/reference/python.md").read_text()
    section = page.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"^```\w+\n(.*?)^```", section, re.MULTILINE | re.DOTALL)


def free_port():
    with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        tcp.bind(("127.0.0.1", 0))
        udp.bind(tcp.getsockname())
        return tcp.getsockname()[1]


def fetch(url):
    """The response of a server on loopback, once it is up."""
    deadline = time.monotonic() + WAIT_TIMEOUT
    while True:
        try:
            with urllib.request.urlopen(url, timeout=WAIT_TIMEOUT) as response:
                return response.read().decode()
        except urllib.error.URLError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)


class Node:
    def __init__(self, binary, data, *flags):
        self.data = data
        self.http = f"http://127.0.0.1:{free_port()}"
        command = [binary, "node", "--data-dir", data, "--http-addr", self.http[7:], *flags]
        log = data.with_name("node.log").open("w")
        self.process = subprocess.Popen([*command, "--raft-addr", f"127.0.0.1:{free_port()}"], stdout=log, stderr=log)
        fetch(f"{self.http}/readyz")

    def stop(self):
        self.process.kill()
        self.process.wait()


class User:
    """Runs programs in an environment that has the wheel."""

    def __init__(self, home, binary):
        self.home = home
        self.binary = binary
        self.bin = home / "venv/bin"
        self.python = self.bin / "python"
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("QUIRE", "PYTHON", "XDG"))}
        self.environment = {**kept, "HOME": str(home), "PATH": f"{self.bin}:{os.environ['PATH']}"}

    def start(self, *command, **environment):
        environment = {**self.environment, **environment}
        pipe = subprocess.PIPE
        return subprocess.Popen(command, cwd=self.home, env=environment, stdout=pipe, stderr=pipe, text=True)

    def run(self, *command, **environment):
        """What a program prints; it has to succeed."""
        with self.start(*command, **environment) as process:
            try:
                output, errors = process.communicate(timeout=WAIT_TIMEOUT)
            finally:
                process.kill()
        assert process.returncode == 0, errors
        return output

    def execute(self, program, *arguments, **environment):
        return self.run(self.python, "-c", program, *arguments, **environment)


@pytest.fixture(scope="session")
def binary(request):
    return request.config.getoption("--binary").absolute()


@pytest.fixture(scope="session")
def user(tmp_path_factory, binary):
    home = tmp_path_factory.mktemp("home")
    user = User(home, binary)
    # `false` is how pip is told to do without an environment for the build: this one has hatchling.
    environment = {**os.environ, "PYTHON": sys.executable, "PIP_NO_BUILD_ISOLATION": "false"}
    build = [PACKAGE / "build", home / "dist", "--binary", binary]
    wheel = subprocess.run(build, env=environment, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", home / "venv"], check=True)
    pip = [sys.executable, "-m", "pip", "--python", user.python, "--disable-pip-version-check", "install", "--quiet"]
    subprocess.run([*pip, wheel], check=True)
    # The others take longer, and many tests do without them.
    wanted = [f"{wheel}[sqlalchemy,django,datasette]", "apsw", "--constraint", PACKAGE / "requirements-test.txt"]
    with subprocess.Popen([*pip, "--no-compile", *wanted]) as user.frameworks:
        yield user


@pytest.fixture(scope="session")
def node(user, binary):
    """The node that `quire node` runs for this user."""
    data = user.home / ".local/share/quire"
    data.parent.mkdir(parents=True)
    node = Node(binary, data)
    yield node
    node.stop()


@pytest.fixture(scope="session")
def orders(user, node):
    """The table of the first example."""
    assert user.execute(snippets("sqlite3")[0]) == "(1,)\n"
    return node
