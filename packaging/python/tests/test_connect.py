"""`quire_sqlite.connect`, in programs of a user."""

import shutil
import socket
import subprocess
import threading
from pathlib import Path
from urllib.parse import quote

import pytest
from conftest import Node, fetch, snippets

COUNT = "SELECT count(*) FROM orders"

#: Prints why a database can't be opened.
REFUSED = """
import quire_sqlite, sqlite3, sys
try:
    quire_sqlite.connect(sys.argv[1])
except sqlite3.OperationalError as error:
    print(error)
"""

WRITE = """
import quire_sqlite, sys
db = quire_sqlite.connect(sys.argv[1])
with db:
    db.execute("CREATE TABLE IF NOT EXISTS t(who, n, PRIMARY KEY(who, n))")
for n in range(20):
    with db:
        db.execute("INSERT INTO t VALUES (?, ?)", (sys.argv[2], n))
print(db.execute("SELECT count(*) FROM t WHERE who = ?", sys.argv[2:]).fetchone()[0])
"""


@pytest.fixture(scope="module")
def odd(binary, tmp_path_factory):
    """A node whose directory has a difficult name, and whose writers soon have to give way."""
    node = Node(
        binary, tmp_path_factory.mktemp("odd") / "Müllers data?vfs=unix#1 100%41&x", "--lease-timeout-ms", "300"
    )
    yield node
    node.stop()


@pytest.fixture(scope="module", autouse=True)
def away(user, binary, tmp_path_factory):
    """An app whose node was killed. It waits 10 s for it, while other tests run."""
    node = Node(binary, tmp_path_factory.mktemp("away") / "data")
    node.stop()
    with user.start(user.python, "-c", REFUSED, node.data / "db/app.db") as app:
        yield app
        app.kill()


def test_the_cluster_has_what_an_app_wrote(orders):
    assert "[[1]]" in fetch(f"{orders.http}/db/query?db=app&q={quote(COUNT)}")


def test_parameters_of_quire_are_arguments(user, orders):
    program = snippets("sqlite3")[1] + 'print(newest.execute("PRAGMA quire_reads").fetchone()[0])'
    assert user.execute(program) == "linearizable\n"


def test_two_processes_write(user, node):
    writers = [user.start(user.python, "-c", WRITE, "two", who) for who in ("a", "b")]
    results = [writer.communicate(timeout=30) for writer in writers]
    assert results == [("20\n", ""), ("20\n", "")]


def test_any_name_of_a_directory(user, odd):
    assert user.execute(WRITE, odd.data / "db/app.db", "me") == "20\n"
    assert "[[20]]" in fetch(f"{odd.http}/db/query?db=app&q={quote('SELECT count(*) FROM t')}")


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("db/Tee & Käse?.db", "can't name a database: it has an invalid character; use 1 to 64 letters"),
        ("db/app.sqlite", "open app.db"),
        ("app.db", "this node's databases are in"),
        ("nowhere/app.db", "a node's databases are in db/ of its --data-dir"),
    ],
)
def test_a_refused_open_says_why(user, odd, name, reason):
    message = user.execute(REFUSED, odd.data / name)
    assert message.startswith("unable to open database file: ")
    assert reason in message


def test_a_refused_commit_says_why(user, odd):
    program = """
import quire_sqlite, sqlite3, sys
slow, other = (quire_sqlite.connect(sys.argv[1], isolation_level=None, timeout=0.5) for _ in range(2))
slow.execute("CREATE TABLE IF NOT EXISTS slow(a)")
for commit in (slow.commit, lambda: slow.execute("COMMIT"), lambda: slow.__exit__(None, None, None)):
    slow.execute("BEGIN IMMEDIATE")
    slow.execute("INSERT INTO slow VALUES (1)")
    for what in (lambda: other.execute("BEGIN IMMEDIATE"), commit):
        try:
            what()
        except sqlite3.OperationalError as error:
            print(error)
"""
    messages = user.execute(program, odd.data / "db/app.db").splitlines()
    assert len(messages) == 6
    for waited, refused in zip(messages[::2], messages[1::2]):
        assert waited.startswith("database is locked: can't write to app: waiting for another writer")
        assert refused.startswith("disk I/O error: transaction ")
        assert "--lease-timeout-ms" in refused
        assert refused.endswith("; repeat the transaction")


def test_a_refused_commit_of_a_statement_with_returning_is_raised(user, odd):
    program = """
import quire_sqlite, sqlite3, sys
slow, other = (quire_sqlite.connect(sys.argv[1], isolation_level=None, timeout=0.5) for _ in range(2))
slow.execute("CREATE TABLE IF NOT EXISTS slow(a)")
print(*slow.execute("INSERT INTO slow VALUES (1), (2) RETURNING a"))
def lose_lease():
    try:
        other.execute("BEGIN IMMEDIATE")
    except sqlite3.OperationalError:
        return 1
slow.create_function("lose_lease", 0, lose_lease)
try:
    slow.execute("INSERT INTO slow VALUES (lose_lease()) RETURNING a")
except sqlite3.OperationalError as error:
    print(error)
"""
    rows, refused = user.execute(program, odd.data / "db/app.db").splitlines()
    assert rows == "(1,) (2,)"
    assert refused.startswith("disk I/O error: transaction ")


@pytest.mark.parametrize("hooks", ["", Path(__file__).parents[3] / "node/hooks/python"], ids=["alone", "hooked"])
def test_buffered_rows_reach_cached_methods_and_subclasses(user, hooks):
    program = """
import sys
if sys.argv[1]:
    sys.path.insert(0, sys.argv[1])
    sys.modules.pop("sitecustomize", None)
    import sitecustomize
import quire_sqlite, sqlite3
assert hasattr(sqlite3.connect, "__wrapped__") == bool(sys.argv[1])
class First(quire_sqlite.Cursor):
    def execute(self, sql):
        super().execute(sql)
        return super().fetchone()
db = quire_sqlite.connect(":memory:", isolation_level=None)
cursor, insert = db.execute("CREATE TABLE t(a)"), "INSERT INTO t VALUES (1), (2) RETURNING a"
execute, fetchone = cursor.execute, cursor.fetchone
print(db.cursor(First).execute(insert), *(execute(insert) and fetchone() for _ in range(2)), *execute("SELECT 3"))
"""
    assert user.execute(program, hooks).strip() == "(1,) (1,) (1,) (3,)"


def test_something_else_than_a_node_is_refused(user, tmp_path):
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "quire.sock"))
        listener.listen()

        def respond():
            connection, _ = listener.accept()
            with connection:
                connection.recv(1000)
                connection.sendall(b"\x05\0\0\0hello")

        thread = threading.Thread(target=respond)
        thread.start()
        message = user.execute(REFUSED, tmp_path / "app.db")
        thread.join()
    assert "does not speak this VFS's protocol" in message


def test_an_extension_that_is_loaded_already(user, orders):
    user.run(user.binary, "extension", "--install", ".")
    program = f"""{snippets("Without the package")[0]}
import quire_sqlite
print(db.execute("{COUNT}").fetchone() == quire_sqlite.connect("app").execute("{COUNT}").fetchone())
try:
    quire_sqlite.connect("no name")
except sqlite3.OperationalError as error:
    print("can't name a database" in str(error))
with open("/proc/self/maps") as maps:
    print({{line.split()[-1] for line in maps if "quire_vfs" in line}} == {{os.path.abspath("libquire_vfs.so")}})
"""
    assert user.execute(program) == "True\n" * 3


def test_an_app_that_quire_runs(user, orders):
    program = f'import quire_sqlite; print(quire_sqlite.connect("app").execute("{COUNT}").fetchone()[0] > 0)'
    assert "True\n" in user.run(user.binary, "run", "--", user.python, "-c", program)


def python_of(version):
    """That of the system, or of pyenv."""
    found = [shutil.which(f"python{version}"), *Path.home().glob(f".pyenv/versions/{version}.*/bin/python")]
    for python in filter(None, found):
        if not subprocess.run([python, "-c", "import sqlite3"], capture_output=True, check=False).returncode:
            return python
    return pytest.skip(f"there is no Python {version} with sqlite3")


@pytest.mark.parametrize("version", ["3.9", "3.10", "3.11", "3.12", "3.13"])
def test_every_python(user, orders, version):
    """Also one that was built without `enable_load_extension`."""
    packages = next(user.home.glob("venv/lib/*/site-packages"))
    environment = {"PYTHONPATH": str(packages), "PYTHONDONTWRITEBYTECODE": "1"}
    python = python_of(version)
    assert user.run(python, "-c", WRITE, "versions", version, **environment) == "20\n"
    assert "can't name a database" in user.run(python, "-c", REFUSED, "no name", **environment)


def test_a_python_that_cannot_load_extensions(user):
    program = """
import quire_sqlite, sqlite3, sys, types
sys.modules["ctypes"] = None
module = types.SimpleNamespace(**{**vars(sqlite3), "Connection": object})
try:
    quire_sqlite.load(module)
except sqlite3.NotSupportedError as error:
    print(error)
"""
    message = user.execute(program)
    assert "can't load the SQLite extension" in message
    assert "use a Python that can, such as Debian's /usr/bin/python3" in message


def test_a_node_that_is_away(away):
    message, _ = away.communicate(timeout=30)
    assert "no node is listening at" in message
    assert "start it with `quire node`" in message
