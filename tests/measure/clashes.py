#!/usr/bin/python3
"""How often transactions that read before they write fail, on plain SQLite and on Quire by turns.

    cargo build --release -p quire-node -p quire-vfs
    /usr/bin/python3 tests/measure/clashes.py

Each worker is a process that takes orders as an app with an ORM does: BEGIN, SELECT, UPDATE, INSERT, COMMIT. Where
SQLite says "database is locked", it gives the order up. `--reads` of 10 transactions only read.
"""

import argparse
import functools
import json
import pathlib
import random
import sqlite3
import subprocess
import sys
import tempfile
import time

import storage


def order(db: sqlite3.Connection, item: int, think: float) -> None:
    db.execute("BEGIN")
    (stock,) = db.execute("SELECT stock FROM item WHERE id = ?", (item,)).fetchone()
    time.sleep(think)
    db.execute("UPDATE item SET stock = ? WHERE id = ?", (stock - 1, item))
    db.execute("INSERT INTO orders(item) VALUES (?)", (item,))
    db.execute("COMMIT")


def browse(db: sqlite3.Connection, item: int, think: float) -> None:
    db.execute("BEGIN")
    db.execute("SELECT count(*) FROM orders WHERE item = ?", (item,)).fetchone()
    time.sleep(think)
    db.execute("SELECT stock FROM item WHERE id = ?", (item,)).fetchone()
    db.execute("COMMIT")


def work(database: str, seconds: float, think: float, pause: float, reads: float) -> None:
    """One worker, in a process of its own."""
    if "vfs=quire" in database:
        storage.load_extension()
    db = sqlite3.connect(database, uri=True, timeout=5, isolation_level=None)
    db.execute("SELECT * FROM item").fetchall()
    print("ready", flush=True)
    sys.stdin.readline()
    done, failed, slowest = 0, 0, 0.0
    times: list[float] = []
    began = time.monotonic()
    for n in range(10**9):
        if time.monotonic() - began > seconds:
            break
        start = time.monotonic()
        if n * 7 % 10 < reads:
            browse(db, n % 50 + 1, think)
            times.append(time.monotonic() - start)
        else:
            try:
                order(db, n % 50 + 1, think)
                done += 1
            except sqlite3.OperationalError as error:
                if "locked" not in str(error):
                    raise
                failed += 1
                db.execute("ROLLBACK")
            slowest = max(slowest, time.monotonic() - start)
        time.sleep(random.uniform(0, 2 * pause))
    times.sort()
    print(json.dumps({"done": done, "failed": failed, "times": times, "slowest": slowest}))


def run(databases: list[str], args: argparse.Namespace) -> str:
    """All workers at once, one for each of these databases."""
    command = [sys.executable, __file__, "--worker", str(storage.EXTENSION)]
    options = [str(value) for value in (args.seconds, args.think, args.pause, args.reads)]
    pipe = subprocess.PIPE
    workers = [
        subprocess.Popen([*command, database, *options], stdin=pipe, stdout=pipe, text=True) for database in databases
    ]
    for worker in workers:
        assert worker.stdout and worker.stdout.readline() == "ready\n"
    for worker in workers:
        assert worker.stdin
        worker.stdin.write("\n")
        worker.stdin.flush()
    found = [json.loads(worker.communicate()[0]) for worker in workers]
    done, failed = (sum(one[key] for one in found) for key in ("done", "failed"))
    times = sorted(seconds for one in found for seconds in one["times"])
    text = f"{failed / max(1, done + failed):6.1%} of {done + failed} failed, {done / args.seconds:5.0f} orders/s"
    text += f", slowest {max(one['slowest'] for one in found) * 1000:.0f} ms"
    if times:
        text += f", reads p50 {times[len(times) // 2] * 1000:.1f} p99 {times[len(times) * 99 // 100] * 1000:.1f} ms"
    return text


SCHEMA = """
CREATE TABLE item(id INTEGER PRIMARY KEY, stock INTEGER);
CREATE TABLE orders(id INTEGER PRIMARY KEY, item INTEGER);
WITH c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 50) INSERT INTO item SELECT i, 1000000 FROM c;
"""


def compare(title: str, uris: list[str], args: argparse.Namespace) -> None:
    """`uris`: the database of each worker on Quire."""
    for _ in range(args.rounds):
        with tempfile.TemporaryDirectory(dir=args.dir) as directory:
            plain = f"{directory}/plain.db"
            db = sqlite3.connect(plain)
            db.execute("PRAGMA journal_mode = WAL")
            db.executescript(SCHEMA)
            print(f"{title:>46}: plain {run([f'file:{plain}'] * len(uris), args)}", flush=True)
            db.close()
        print(f"{'':>46}  Quire {run(uris, args)}", flush=True)


def uri(node: storage.Node) -> str:
    return f"file:{node.dir}/db/shop.db?vfs=quire"


def has_items(node: storage.Node) -> bool:
    return bool(node.open("shop").execute("SELECT * FROM item").fetchone())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--think", type=float, default=0.001, help="seconds between read and write")
    parser.add_argument("--pause", type=float, default=0.02, help="seconds between transactions, on average")
    parser.add_argument("--reads", type=int, default=0, help="transactions of 10 that only read")
    parser.add_argument("--workers", type=int, nargs="*", default=[2, 3])
    parser.add_argument("--nodes", type=int, nargs="*", default=[1, 3])
    parser.add_argument("--build", type=pathlib.Path, default=storage.QUIRE.parent)
    parser.add_argument("--dir", type=pathlib.Path, default=storage.ROOT / "target")
    args = parser.parse_args()
    storage.QUIRE, storage.EXTENSION = args.build / "quire", args.build / "libquire_vfs.so"
    storage.load_extension()
    for nodes in args.nodes:
        with storage.Cluster(args.dir, nodes) as cluster:
            leader = cluster.leader()
            db = leader.open("shop")
            db.executescript(SCHEMA)
            others = [node for node in cluster.nodes if node is not leader]
            for node in others:
                storage.wait("the database", functools.partial(has_items, node))
            for workers in args.workers:
                compare(f"{nodes} node{'s' * (nodes > 1)}, {workers} workers on one", [uri(leader)] * workers, args)
                if others:
                    uris = [uri([leader, others[0]][n % 2]) for n in range(workers)]
                    compare(f"{nodes} nodes, {workers} workers on two", uris, args)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--worker"]:
        _, _, extension, database, *numbers = sys.argv
        storage.EXTENSION = extension
        work(database, *map(float, numbers))
    else:
        main()
