#!/usr/bin/python3
"""Runs three nodes with an archive and a change feed under a steady load, and prints what each one holds over time.

An app on node 2 and an HTTP client on node 3 overwrite a fixed set of rows, and a client follows the feed of node 1.
The data keeps its size, so memory, descriptors and the data directories must level off. The archive keeps all history.
"""

import argparse
import contextlib
import itertools
import json
import os
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Callable
from pathlib import Path

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"

HOST = "127.44.0.1"
NODES = (1, 2, 3)
ROWS = 5000
WRITE = "INSERT OR REPLACE INTO t VALUES (?, hex(randomblob(500)))"
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def execute(node: int, *statement: object) -> None:
    """Commits a statement over HTTP."""
    with OPENER.open(f"http://{HOST}:{4000 + 10 * node}/db/execute", json.dumps([statement]).encode(), 60) as response:
        result = json.load(response)
    if "error" in result or "error" in result["results"][0]:
        raise OSError(result)


def megabytes(directory: Path) -> float:
    """The size of all files in a directory, some of which may go meanwhile."""
    total = 0
    for folder, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += Path(folder, name).stat().st_size
    return total / 2**20


def resident(pid: int) -> float:
    """A process's resident memory, in MiB."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20


def repeat(name: str, work: Callable[[int], object], rate: float, counts: "Counter[str]") -> None:
    """Calls `work` at most `rate` times a second on a thread of its own, and counts its successes and errors."""

    def run() -> None:
        for n in itertools.count():
            began = time.monotonic()
            try:
                work(n)
                counts[name] += 1
            except (OSError, sqlite3.Error):
                counts["errors"] += 1
            time.sleep(max(0, began + 1 / rate - time.monotonic()))

    threading.Thread(target=run, daemon=True).start()


def start_load(quire: str, work: Path, rate: float) -> "Counter[str]":
    """Starts the clients, and returns their counts."""
    counts: Counter[str] = Counter()
    loader = sqlite3.connect(":memory:")
    loader.enable_load_extension(True)
    loader.load_extension(subprocess.check_output([quire, "extension", "--install", work], text=True).strip())
    app = sqlite3.connect(
        f"file:{work}/2/db/main.db?vfs=quire", uri=True, timeout=30, isolation_level=None, check_same_thread=False
    )

    def follow(_: int) -> None:
        with OPENER.open(f"http://{HOST}:4010/db/changes", timeout=60) as feed:
            for line in feed:
                counts["followed"] += b'"events"' in line

    repeat("app", lambda n: app.execute(WRITE, [n % ROWS]), rate / 2, counts)
    repeat("http", lambda n: execute(3, WRITE, n * 7 % ROWS), rate / 2, counts)
    repeat("reconnects", follow, 1, counts)
    return counts


def main() -> None:
    """Prints a line of JSON each minute. Fails if a node ends, or the replicas or the archive differ in the end."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("quire", help="the program")
    parser.add_argument("--minutes", type=int, default=120)
    parser.add_argument("--rate", type=float, default=40, help="commits a second")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary, contextlib.ExitStack() as stack:
        work = Path(temporary)
        (work / "key").write_bytes(os.urandom(32))
        (work / "key").chmod(0o600)
        shared = f"--cluster-key {work}/key --archive {work}/archive --changes main --changes-mib 32"
        shared += " --bootstrap-expect 3 --join " + ",".join(f"{HOST}:{4001 + 10 * node}" for node in NODES)
        pids = {}
        for node in NODES:
            own = f"--node-id {node} --data-dir {work}/{node} --log warn,openraft=error"
            own += f" --http-addr {HOST}:{4000 + 10 * node} --raft-addr {HOST}:{4001 + 10 * node}"
            process = stack.enter_context(subprocess.Popen([args.quire, "node", *own.split(), *shared.split()]))
            stack.callback(process.kill)
            pids[node] = process.pid
        for _ in range(60):
            with contextlib.suppress(OSError):
                execute(2, "CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, body)")
                break
            time.sleep(1)
        counts, began = start_load(args.quire, work, args.rate), time.monotonic()
        for minute in range(1, args.minutes + 1):
            time.sleep(max(0, began + 60 * minute - time.monotonic()))
            sample = {
                "minute": minute,
                "memory_mib": [round(resident(pid), 1) for pid in pids.values()],
                "descriptors": [len(os.listdir(f"/proc/{pid}/fd")) for pid in pids.values()],
                "disk_mib": [round(megabytes(work / str(node))) for node in NODES],
                "archive_mib": round(megabytes(work / "archive")),
            }
            print(json.dumps(sample | dict(counts)), flush=True)
        verify = [args.quire, "verify", "--http-addr", f"{HOST}:4010"]
        sys.exit(subprocess.call(verify) or subprocess.call([*verify, "--archive"]))


if __name__ == "__main__":
    main()
