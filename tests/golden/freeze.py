#!/usr/bin/env python3
"""Freezes what a release stores, for tests/tests/cluster/stored_data to open with later builds.

    tests/golden/freeze.py QUIRE COMMIT

QUIRE is that release's program. The result is `release-COMMIT.tar.xz` beside this script, with a directory for each
scenario. Its `record.json` says what the release has acknowledged, and how its nodes ran.

Stored data has absolute paths and addresses. So a scenario runs in /tmp/quire-frozen-COMMIT-SCENARIO, on a loopback
address of its own, and the tests use both again.
"""

import hashlib
import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

GOLDEN = Path(__file__).resolve().parent
GALLERY = GOLDEN.parent / "apps/python/gallery.py"
TIMEOUT_SECONDS = 120
# Small files, and no election on a busy machine.
NODE_FLAGS = "--log-segment-mib 1 --part-kib 64 --election-timeout-ms 6000 --commit-timeout-ms 60000"
# The tables of tests/src/crash.rs.
MAIN_SCHEMA = [
    "CREATE TABLE log(n INTEGER, part INTEGER, body BLOB, PRIMARY KEY(n, part))",
    "CREATE TABLE total(n INTEGER)",
    "INSERT INTO total VALUES (0)",
]
SHOP_SCHEMA = ["CREATE TABLE items(id INTEGER PRIMARY KEY, value)", "CREATE INDEX kinds ON items(typeof(value))"]
SHOP_COMMITS = [
    "INSERT INTO items VALUES (1, 'it''s Größe'), (2, 1.5), (3, x'00ff'), (4, NULL), (5, 9007199254740993)",
    # This takes several log entries.
    "INSERT INTO items VALUES (6, printf('%.*c', 200000, 'x'))",
    "UPDATE items SET value = 'changed' WHERE id = 4",
    "DELETE FROM items WHERE id = 2",
    "INSERT INTO items VALUES (7, 'last')",
]
SHOP_QUERY = "SELECT id || ' ' || length(value) || ' ' || substr(quote(value), -20) FROM items WHERE value NOTNULL"
FILES = {"empty": "", "a/b/Größe.txt": "nested", "large": "0123456789abcdef" * 80_000, "run.sh": "#!/bin/sh"}

opener = build_opener(ProxyHandler({}))


def request(address: str, path: str, body: str | None = None) -> bytes:
    data = None if body is None else body.encode()
    with opener.open(f"http://{address}{path}", data, TIMEOUT_SECONDS) as response:
        return bytes(response.read())


def wait(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        with suppress(OSError, HTTPException):
            if condition():
                return
        time.sleep(0.1)
    raise TimeoutError(f"waited {TIMEOUT_SECONDS} s for {what}")


def process_tree(pid: int) -> list[int]:
    children = [child for file in Path(f"/proc/{pid}/task").glob("*/children") for child in file.read_text().split()]
    return [pid, *(below for child in children for below in process_tree(int(child)))]


class Site:
    """The machines of one scenario."""

    def __init__(self, quire: Path, root: Path) -> None:
        self.quire = quire
        self.root = root
        # Other tests have an odd second byte.
        a, b, c = hashlib.sha256(bytes(root)).digest()[:3]
        self.ip = f"127.{a & 0xFC | 2}.{b}.{c % 254 + 1}"
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.record: dict[str, Any] = {"nodes": [], "env": {}}

    def environment(self) -> dict[str, str]:
        fixed = {"PATH": "/usr/bin:/bin", "AWS_EC2_METADATA_DISABLED": "true"}
        dummies = {"AWS_ACCESS_KEY_ID": "x", "AWS_SECRET_ACCESS_KEY": "x"}
        return {**fixed, **dummies, "XDG_CACHE_HOME": str(self.root / "cache"), **self.record["env"]}

    def run(self, *arguments: str) -> str:
        return subprocess.check_output([self.quire, *arguments], cwd=self.root, env=self.environment(), text=True)

    def spawn(self, name: str, arguments: list[str], directory: Path) -> None:
        with (self.root / f"{name}.out").open("ab") as log:
            self.processes[name] = subprocess.Popen(
                [self.quire, *arguments],
                cwd=directory,
                env=self.environment(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def http(self, node: int) -> str:
        return f"{self.ip}:{14000 + node}"

    def store(self, node: int) -> Any:
        return json.loads(request(self.http(node), "/status"))["store"]

    def start_nodes(self, count: int, flags: list[str]) -> None:
        self.record["flags"] = flags
        key = self.root / "cluster.key"
        key.touch(0o600)
        key.write_bytes(os.urandom(32))
        for node in range(1, count + 1):
            raft = f"{self.ip}:{15000 + node}"
            self.record["nodes"].append({"http": self.http(node), "raft": raft})
            arguments = ["node", "--data-dir", f"{self.root}/node{node}", "--node-id", str(node)]
            arguments += ["--http-addr", self.http(node), "--raft-addr", raft, "--cluster-key", str(key)]
            arguments += ["--join", self.record["nodes"][0]["raft"]] if node > 1 else []
            self.spawn(f"node{node}", [*arguments, *NODE_FLAGS.split(), *flags], self.root)
            wait("the first node", lambda: request(self.http(1), "/readyz"))
        wait("the voters", lambda: [it["suffrage"] for it in self.store(1)["nodes"]] == ["voter"] * count)
        self.wait_applied(count)

    def wait_applied(self, count: int) -> None:
        last = self.store(1)["raft"]["applied_index"]
        nodes = range(1, count + 1)
        wait("the followers", lambda: all((self.store(n)["raft"]["applied_index"] or 0) >= last for n in nodes))

    def execute(self, database: str, statements: list[str], node: int = 1) -> int:
        """Commits one transaction, and returns its log index."""
        path = f"/db/execute?db={database}&transaction&raft_index"
        response = request(self.http(node), path, json.dumps(statements))
        if b'"error"' in response:
            raise OSError(response.decode())
        return int(json.loads(response)["raft_index"])

    def kill(self, *names: str) -> None:
        """Stops all before it kills any, so that none reacts to the end of another."""
        processes = [self.processes.pop(name) for name in names]
        pids = [pid for process in processes if process.poll() is None for pid in process_tree(process.pid)]
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
        for process in processes:
            process.wait()


def kill_under_writes(site: Site, nodes: list[int]) -> None:
    """Writes to `main` through these nodes until all are killed. The file `verdicts` has the outcomes."""
    verdicts: list[str] = []

    def write(node: int) -> None:
        with suppress(OSError, HTTPException):
            for n in range(node * 10_000, (node + 1) * 10_000):
                verdicts.append(f"try {n}\n")
                rows = [f"INSERT INTO log VALUES ({n}, {part}, 'frozen')" for part in range(4)]
                site.execute("main", [*rows, "UPDATE total SET n = n + 1"], node)
                verdicts.append(f"ack {n}\n")

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write, node) for node in nodes]
        try:
            wait("commits", lambda: len(verdicts) > 60)
            assert not any(writer.done() for writer in writers)
        finally:
            site.kill(*site.processes)
    (site.root / "verdicts").write_text("".join(verdicts))


def read_changes(site: Site, first: int, last: int) -> list[Any]:
    """The feed's transactions of `shop` after the index `first`."""
    lines: list[Any] = []
    with opener.open(f"http://{site.http(1)}/db/changes?db=shop&from={first}", None, TIMEOUT_SECONDS) as stream:
        while not lines or lines[-1]["index"] < last:
            line = json.loads(stream.readline())
            lines += [line] if "events" in line else []
    return lines


def freeze_cluster(site: Site, count: int = 3, scheme: str = "") -> None:
    """A cluster that is killed under writes, its archive and change feed, a backup and a dump."""
    archive = site.root / "archive"
    archive.mkdir()
    site.start_nodes(count, ["--archive", f"{scheme}file://{archive}", "--changes", "shop"])
    site.record["settings"] = {"leader": "manual"}
    for key, value in site.record["settings"].items():
        site.run("config", "set", key, value, "--http-addr", site.http(1))
    site.execute("main", MAIN_SCHEMA)
    for name in ("shop", "dropped", "dropped-late"):
        request(site.http(1), f"/db/create?db={name}", "")
        site.execute(name, SHOP_SCHEMA)
    site.run("db", "drop", "dropped", "--force", "--http-addr", site.http(1))

    # Plain SQLite says what each commit leaves.
    model = sqlite3.connect(":memory:")
    model.executescript(";".join(SHOP_SCHEMA))
    states: list[dict[str, Any]] = []

    def commit(statement: str) -> None:
        model.execute(statement)
        rows = [row for (row,) in model.execute(SHOP_QUERY)]
        states.append({"index": site.execute("shop", [statement]), "rows": rows})

    site.record["created"] = site.store(1)["raft"]["applied_index"]
    for statement in SHOP_COMMITS[:3]:
        commit(statement)
    site.wait_applied(count)
    for node in range(1, count + 1):
        request(site.http(node), "/snapshot", "")
    # The third node can get all that follows only from the others' logs.
    if count == 3:
        site.kill("node3")
    for statement in SHOP_COMMITS[3:]:
        commit(statement)
    site.run("db", "drop", "dropped-late", "--force", "--http-addr", site.http(1))
    site.record |= {"query": SHOP_QUERY, "states": states}

    last = states[-1]["index"]
    site.run("backup", "backup.db", "--db", "shop", "--http-addr", site.http(1))
    (site.root / "dump.sql").write_bytes(request(site.http(1), "/db/backup?db=shop&fmt=sql"))
    site.record["changes"] = read_changes(site, site.record["created"], last)
    applied = site.store(1)["raft"]["applied_index"]
    wait("the archive", lambda: json.loads((archive / "quire.json").read_text())["index"] >= applied)
    kill_under_writes(site, [1, 2][:count])


def freeze_encrypted(site: Site) -> None:
    """The same with an encrypted archive, on one node."""
    name, key = site.run("archive-key").strip().split("=")
    site.record["env"][name] = key
    freeze_cluster(site, 1, "age+")


def freeze_app(site: Site) -> None:
    """An app that is killed with its cluster. It has run on the first machine, and the second has stood by."""
    site.start_nodes(3, [])
    home, standby = site.root / "node1.app", site.root / "node2.app"
    for directory in (home, standby):
        (directory / "data").mkdir(parents=True)
    notes = sqlite3.connect(home / "notes.db")
    notes.executescript("CREATE TABLE notes AS SELECT 'imported' AS text")
    notes.close()
    flags = ["--single=shop", "--db", "notes.db", "--dir", "data", "--files", "data"]
    for name, text in FILES.items():
        (home / "data" / name).parent.mkdir(parents=True, exist_ok=True)
        (home / "data" / name).write_text(text)
    (home / "data/run.sh").chmod(0o750)
    (home / "data/link").symlink_to("a/b")

    def start(node: int, directory: Path) -> None:
        app = ["/usr/bin/python3", str(GALLERY), f"{site.ip}:{16000 + node}"]
        site.spawn(f"app{node}", ["run", "--data-dir", f"{site.root}/node{node}", *flags, "--", *app], directory)

    address = f"{site.ip}:16001"
    start(1, home)
    wait("the app", lambda: request(address, "/"))
    start(2, standby)
    uploads = {f"upload-{n}": f"content {n} " * 100 for n in range(6)}
    *early, late = uploads
    for name in early:
        request(address, f"/{name}", uploads[name])
    wait("the standby's link", (standby / "data/shop.db").exists)
    wait("the standby's files", (standby / "data/uploads" / early[-1]).exists)
    request(address, f"/{late}", uploads[late])
    site.kill(*site.processes)
    site.record["app"] = {"flags": flags, "uploads": uploads, "files": FILES}


@contextmanager
def open_site(quire: Path, root: Path) -> Iterator[Site]:
    """After a failure, the directory stays for its logs."""
    shutil.rmtree(root, ignore_errors=True)
    root.mkdir()
    site = Site(quire, root)
    try:
        yield site
    finally:
        site.kill(*site.processes)


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    quire, commit = Path(sys.argv[1]).resolve(), sys.argv[2][:7]
    scenarios: dict[str, Callable[[Site], None]] = {
        "cluster": freeze_cluster,
        "encrypted": freeze_encrypted,
        "app": freeze_app,
    }
    roots = {name: Path(f"/tmp/quire-frozen-{commit}-{name}") for name in scenarios}
    for name, root in roots.items():
        with open_site(quire, root) as site:
            scenarios[name](site)
        (root / "record.json").write_text(json.dumps(site.record, indent=1))
        shutil.rmtree(root / "cache", ignore_errors=True)
        for log in root.glob("*.out"):
            log.unlink()
    target = GOLDEN / f"release-{commit}.tar.xz"
    with tarfile.open(target, "w:xz", preset=9) as tar:
        for name, root in roots.items():
            tar.add(root, name)
            shutil.rmtree(root)
    print(f"{target}: {target.stat().st_size} bytes")


if __name__ == "__main__":
    main()
