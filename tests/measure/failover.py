#!/usr/bin/python3
"""What apps that never retry see of leader changes: errors and pauses.

    cargo build --release -p quire-node
    /usr/bin/python3 tests/measure/failover.py target/release/quire --restarts 100 --transfers 100 --kills 200

Three nodes run with the default flags. Six writers, each a process, run on the nodes that survive the next event. They
mix autocommit statements, BEGIN IMMEDIATE, and transactions that read first. A pause is the time that an event's
slowest transaction took, from the event until all three nodes serve again. `--idle` adds rounds without an event, for
comparison.

Exits with 1 if a transaction failed, or if the replicas don't have each acknowledged row exactly once.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import dataclasses
import itertools
import json
import math
import os
import pathlib
import random
import re
import select
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from typing import Any, Callable

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"

WRITERS = 6
# The default of Python, Django and Rails, in seconds.
BUSY_TIMEOUT = 5
WAIT_TIMEOUT = 60
# `id` isn't unique, so that a transaction which took effect twice shows. The counter is a read-modify-write.
SCHEMA = [
    "CREATE TABLE log(id TEXT, seen INTEGER)",
    "CREATE TABLE writers(n INTEGER)",
    "CREATE TABLE counter(n INTEGER)",
    "INSERT INTO counter VALUES (0)",
    "CREATE TRIGGER count AFTER INSERT ON log BEGIN UPDATE counter SET n = NEW.seen + 1; END",
]
# For each kind of event: its flag's default, and its help.
EVENTS = {
    "idle": (0, "rounds without an event"),
    "restarts": (4, "clean restarts of the leader"),
    "transfers": (4, "runs of quire leader --to"),
    "kills": (4, "SIGKILLs of the leader"),
    "freezes": (2, "SIGSTOPs of the leader, until another node leads"),
}


def transact(db: sqlite3.Connection, style: str, name: str) -> None:
    if style == "autocommit":
        db.execute("INSERT INTO log SELECT ?, n FROM counter", (name,))
        return
    db.execute("BEGIN IMMEDIATE" if style == "immediate" else "BEGIN")
    [(seen,)] = db.execute("SELECT n FROM counter").fetchall()
    time.sleep(random.uniform(0.001, 0.005))
    db.execute("INSERT INTO log VALUES (?, ?)", (name, seen))
    db.execute("COMMIT")


def teach_read_first(db: sqlite3.Connection, uri: str) -> None:
    """The extension predicts that a transaction will write only after one like it has failed on a stale snapshot."""
    db.execute("BEGIN")
    db.execute("SELECT n FROM counter").fetchall()
    with contextlib.closing(sqlite3.connect(uri, uri=True, timeout=WAIT_TIMEOUT, isolation_level=None)) as other:
        other.execute("INSERT INTO writers VALUES (1)")
    with contextlib.suppress(sqlite3.OperationalError):
        db.execute("INSERT INTO writers VALUES (2)")
    db.execute("ROLLBACK")


def write(database: str, extension: str, prefix: str, pause: float) -> None:
    """One writer, until its input is closed. Prints each transaction. Without an extension, it is supervised."""
    styles = ["autocommit", "immediate"]
    if extension:
        loader = sqlite3.connect(":memory:")
        loader.enable_load_extension(True)
        loader.load_extension(extension)
        styles.append("read-first")
    uri = f"file:{database}?vfs=quire" if extension else f"file:{database}"
    db = sqlite3.connect(uri, uri=True, timeout=BUSY_TIMEOUT, isolation_level=None)
    if extension:
        teach_read_first(db, uri)
    # A statement's first run isn't pipelined, and isn't counted.
    unlearned = list(styles)
    for n in itertools.count():
        style = unlearned[0] if unlearned else random.choice(styles)
        name, began, error = f"{prefix}.{n}", time.monotonic(), ""
        try:
            transact(db, style, name)
        except sqlite3.Error as failure:
            error = f"{style}: {failure}"
            if db.in_transaction:
                db.execute("ROLLBACK")
            if extension:
                error += f" ({db.execute('PRAGMA quire_error').fetchone()[0]})"
        print(json.dumps([name, began, time.monotonic(), error, bool(unlearned)]), flush=True)
        if unlearned and not error:
            del unlearned[0]
        if select.select([sys.stdin], [], [], random.uniform(0, 2 * pause))[0]:
            return


@dataclasses.dataclass
class Transaction:
    name: str
    began: float
    ended: float
    error: str
    is_warmup: bool


def wait(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"waited {WAIT_TIMEOUT} s for {what}")
        time.sleep(0.02)


class Node:
    def __init__(self, number: int, host: str, root: pathlib.Path, command: list[str]) -> None:
        self.number, self.http = number, f"{host}:{4100 + number}"
        self.dir, self.log = root / f"node{number}", root / f"node{number}.log"
        self.database = self.dir / "db/main.db"
        self.command = [*command, "--data-dir", str(self.dir), "--node-id", str(number), "--http-addr", self.http]
        self.command += ["--raft-addr", f"{host}:{4200 + number}", *(["--join", f"{host}:4201"] if number > 1 else [])]
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log)

    def end(self, how: signal.Signals) -> None:
        self.process.send_signal(how)
        self.process.wait(WAIT_TIMEOUT)

    def request(self, path: str, body: object = None) -> str:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://{self.http}{path}", data, {"Content-Type": "application/json"})
        with urllib.request.urlopen(request, timeout=WAIT_TIMEOUT) as response:
            return str(response.read().decode())

    def status(self) -> Any:
        """None if it doesn't respond."""
        try:
            return json.loads(self.request("/status")).get("store")
        except OSError:
            return None

    def is_leader(self) -> bool:
        status = self.status()
        return bool(status and status["raft"]["state"] == "Leader")

    def serves(self) -> bool:
        status = self.status()
        return bool(status and status["ready"] and [node["suffrage"] for node in status["nodes"]] == ["voter"] * 3)

    def resumed(self) -> int:
        found = re.search(r"^quire_transactions_resumed_total (\d+)", self.request("/metrics"), re.MULTILINE)
        return int(found[1]) if found else 0

    def rows(self, sql: str) -> list[list[Any]]:
        """From this node's own replica, once that has all commits."""
        self.request("/db/query?level=linearizable", ["SELECT n FROM counter"])
        with contextlib.closing(sqlite3.connect(f"file:{self.database}?mode=ro", uri=True)) as db:
            return [list(row) for row in db.execute(sql)]


class Writer:
    def __init__(self, node: Node, command: list[str], history: list[Transaction]) -> None:
        self.node, self.last_began = node, 0.0
        with node.log.with_name("writers.log").open("ab") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log)
        self.reader = threading.Thread(target=self.read, args=(history,), daemon=True)
        self.reader.start()

    def read(self, history: list[Transaction]) -> None:
        for line in self.process.stdout or []:
            transaction = Transaction(*json.loads(line))
            history.append(transaction)
            if not transaction.error and not transaction.is_warmup:
                self.last_began = transaction.began

    def has_committed(self, since: float) -> bool:
        if self.process.poll() is not None:
            sys.exit(f"a writer on node {self.node.number} has exited; see writers.log")
        return self.last_began > since

    def end(self) -> None:
        assert self.process.stdin
        self.process.stdin.close()
        self.process.wait(WAIT_TIMEOUT)
        self.reader.join()


@dataclasses.dataclass
class Figures:
    pauses: list[float] = dataclasses.field(default_factory=list)
    errors: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    resumed: int = 0

    def __str__(self) -> str:
        pauses = sorted(self.pauses)
        p50, p99 = (pauses[math.ceil(len(pauses) * share) - 1] for share in (0.5, 0.99))
        text = f"{len(pauses)} events, {sum(self.errors.values())} errors, {self.resumed} transactions resumed; "
        text += f"longest pause p50 {p50:.2f} s, p99 {p99:.2f} s, max {pauses[-1]:.2f} s"
        return "\n".join([text, *(f"{count:>15} {error}" for error, count in self.errors.most_common())])


class Run:
    def __init__(self, args: argparse.Namespace, root: pathlib.Path) -> None:
        self.args, self.root, self.quire = args, root, str(args.quire.resolve())
        self.nodes: list[Node] = []
        self.writers: list[Writer] = []
        self.history: list[Transaction] = []
        self.prefixes = itertools.count()
        unpack = [self.quire, "extension", "--print-path", "--dir", str(root / "extension")]
        self.extension = str(args.extension or subprocess.check_output(unpack, text=True).strip())

    def start(self) -> None:
        key = self.root / "cluster.key"
        key.touch(0o600)
        key.write_bytes(os.urandom(32))
        # An address of its own, so that several runs can share a machine.
        host = f"127.84.{random.randrange(256)}.{random.randrange(1, 255)}"
        command = [self.quire, "node", "--cluster-key", str(key), *(["--pipeline", "on"] if self.args.pipeline else [])]
        for number in (1, 2, 3):
            self.nodes.append(Node(number, host, self.root, command))
        response = self.leader().request("/db/execute?transaction", SCHEMA)
        assert "error" not in response, response
        for node in self.nodes:
            node.rows("SELECT * FROM log")
        if self.args.pipeline:
            wait("pipelining", lambda: all(node.status()["settings"]["pipeline"] == "on" for node in self.nodes))

    def leader(self) -> Node:
        """Waits until all nodes serve, and one leads."""
        leaders: list[Node] = []

        def is_healthy() -> bool:
            leaders[:] = [node for node in self.nodes if node.is_leader()]
            return len(leaders) == 1 and all(node.serves() for node in self.nodes)

        wait("all nodes to serve", is_healthy)
        return leaders[0]

    def place_writers(self, nodes: list[Node]) -> None:
        """Spreads the writers evenly over these nodes. Those that can stay keep their connections."""
        for node in self.nodes:
            share = WRITERS // len(nodes) if node in nodes else 0
            running = [writer for writer in self.writers if writer.node is node]
            for writer in running[share:]:
                writer.end()
                self.writers.remove(writer)
            for _ in range(len(running), share):
                extension = "" if self.args.supervised else self.extension
                command = [sys.executable, __file__, "--writer", str(node.database), extension]
                command += [str(next(self.prefixes)), str(self.args.pause)]
                if self.args.supervised:
                    command = [self.quire, "run", "--quiet", "--supervise", "--data-dir", str(node.dir), "--", *command]
                self.writers.append(Writer(node, command, self.history))

    def wait_commits(self) -> None:
        now = time.monotonic()
        wait("each writer to commit", lambda: all(writer.has_committed(now) for writer in self.writers))

    def round(self, event: str, figures: Figures) -> None:
        first = len(self.history)
        leader = None
        while leader is not (current := self.leader()):
            leader = current
            others = [node for node in self.nodes if node is not leader]
            survivors = self.nodes if event in ("idle", "transfers") else others
            self.place_writers(survivors)
            self.wait_commits()
        resumed, began = sum(node.resumed() for node in survivors), time.monotonic()
        if event == "transfers":
            target = str(random.choice(others).number)
            subprocess.run(
                [self.quire, "leader", "--to", target, "--http-addr", current.http], check=True, stdout=subprocess.PIPE
            )
        elif event == "freezes":
            current.process.send_signal(signal.SIGSTOP)
        elif event != "idle":
            current.end(signal.SIGTERM if event == "restarts" else signal.SIGKILL)
        self.wait_commits()
        if event == "freezes":
            wait("another leader", lambda: any(node.is_leader() for node in others))
            current.process.send_signal(signal.SIGCONT)
        elif event in ("restarts", "kills"):
            current.start()
        self.leader()
        self.wait_commits()
        transactions = [one for one in self.history[first:] if not one.is_warmup]
        figures.pauses.append(max(one.ended - one.began for one in transactions if one.ended > began))
        figures.resumed += sum(node.resumed() for node in survivors) - resumed
        errors = [one.error for one in transactions if one.error]
        figures.errors.update(re.sub(r"\b[0-9a-f]{32}\b|\d+", "N", error) for error in errors)
        if self.args.verbose:
            print(
                f"{time.strftime('%T')} {event}, node {current.number}: {figures.pauses[-1]:.2f} s", *errors, sep="; "
            )

    def check(self) -> list[str]:
        """Ends the writers, and returns what is wrong with the replicas."""
        while self.writers:
            self.writers.pop().end()
        acknowledged = {one.name for one in self.history if not one.error}
        failed = {one.name: one.error for one in self.history if one.error}
        faults = []
        replicas = [node.rows("SELECT id, seen FROM log ORDER BY rowid") for node in self.nodes]
        for node, rows in zip(self.nodes, replicas):
            found = collections.Counter(name for name, _ in rows)
            wrong = {
                "acknowledged rows are missing": sorted(acknowledged - set(found)),
                "rows exist twice": [name for name, count in found.items() if count > 1],
                "failed transactions took effect": [(name, failed.get(name)) for name in set(found) - acknowledged],
                "transactions read a stale counter": [name for n, (name, seen) in enumerate(rows) if seen != n],
                "the counter isn't the number of commits": [
                    n for (n,) in node.rows("SELECT n FROM counter") if n != len(rows)
                ],
                "rows differ from node 1": [row for row, other in zip(rows, replicas[0]) if row != other],
            }
            faults += [f"node {node.number}: {what}: {some[:5]}" for what, some in wrong.items() if some]
        print("\n".join(faults) or f"all nodes have each of {len(acknowledged)} commits once, and the counter agrees")
        return faults

    def kill(self) -> None:
        for process in [writer.process for writer in self.writers] + [node.process for node in self.nodes]:
            process.kill()
            process.wait()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("quire", type=pathlib.Path)
    for event, (default, text) in EVENTS.items():
        parser.add_argument(f"--{event}", type=int, metavar="N", help=f"{text} (without any such flag: {default})")
    parser.add_argument("--pipeline", action="store_true", help="pipelined commits")
    parser.add_argument("--supervised", action="store_true", help="supervise the writers; none of them reads first")
    parser.add_argument("--extension", type=pathlib.Path, help="another build of the extension")
    parser.add_argument("--pause", type=float, default=0.02, help="seconds between transactions, on average")
    parser.add_argument("--dir", type=pathlib.Path, help="where to put the nodes' files; a failed run keeps them")
    parser.add_argument("--verbose", action="store_true", help="print each event")
    args = parser.parse_args()
    given = {event: getattr(args, event) for event in EVENTS if getattr(args, event) is not None}
    counts = given or {event: default for event, (default, _) in EVENTS.items()}
    events = list(collections.Counter(counts).elements())
    random.shuffle(events)

    root = pathlib.Path(tempfile.mkdtemp(prefix="failover-", dir=args.dir)).resolve()
    for variable in [variable for variable in os.environ if variable.startswith("QUIRE_")]:
        del os.environ[variable]
    os.environ.update(XDG_CACHE_HOME=str(root / "cache"), NO_COLOR="1")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    run, figures, has_passed = Run(args, root), {event: Figures() for event in counts}, False
    try:
        run.start()
        for event in events:
            run.round(event, figures[event])
        has_passed = not run.check() and not any(one.error and not one.is_warmup for one in run.history)
    finally:
        run.kill()
        for event, found in figures.items():
            if found.pauses:
                print(f"{event:>9}: {found}")
        if has_passed:
            shutil.rmtree(root)
        else:
            print(f"the logs are in {root}")
    sys.exit(not has_passed)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--writer"]:
        write(sys.argv[2], sys.argv[3], sys.argv[4], float(sys.argv[5]))
    else:
        main()
