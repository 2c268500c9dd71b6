"""What an archive costs: uploads, and bytes that stay, for four small commits a second to one database.

    cargo build -p quire-node
    /usr/bin/python3 tests/measure/costs.py target/debug/quire --interval 10 --seconds 1500

Each commit adds a row of some 60 bytes to a table with an index, and counts in another one. The archive is a
directory, which gets the same files as a store. What stays is taken from files that were merged already, so there
should be some: each takes 60 uploads.
"""

from __future__ import annotations

import argparse
import http.client
import json
import os
import pathlib
import random
import subprocess
import tempfile
import time

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"

HOST, PORT = "127.83.7.2", 4001
MONTH, DAY = 30 * 86400, 86400
# Of S3's standard class in us-east-1, in dollars.
PUTS_PRICE, GB_PRICE = 0.005 / 1000, 0.023
TABLES = [
    "CREATE TABLE IF NOT EXISTS event(id INTEGER PRIMARY KEY, at TEXT, who TEXT, what TEXT, amount REAL)",
    "CREATE INDEX IF NOT EXISTS event_who ON event(who)",
    "CREATE TABLE IF NOT EXISTS total(day TEXT PRIMARY KEY, n INT)",
]


def post(path: str, body: object) -> None:
    connection = http.client.HTTPConnection(HOST, PORT, timeout=30)
    connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
    response = connection.getresponse()
    text = response.read().decode()
    connection.close()
    if response.status != 200 or '"error"' in text:
        raise OSError(text)


def commit(number: int) -> None:
    who = f"user{random.randrange(5000)}"
    row = [who, f"order {random.randrange(10**9)}", random.random() * 100]
    insert = "INSERT INTO event(at, who, what, amount) VALUES (datetime('now'), ?, ?, ?)"
    count = "INSERT INTO total VALUES (?, 1) ON CONFLICT DO UPDATE SET n = n + 1"
    post("/db/execute?transaction", [[insert, *row], [count, f"day {number // 300}"]])


class Watch:
    """Counts files as they come."""

    def __init__(self, folder: pathlib.Path) -> None:
        self.folder = folder
        self.seen: set[str] = set()

    def poll(self) -> None:
        self.seen |= {str(path.relative_to(self.folder)) for path in self.folder.glob("main/**/*-*")}
        record = self.folder / "quire.json"
        if record.exists():
            self.seen.add(f"quire.json {record.stat().st_mtime_ns}")

    def merged(self) -> float:
        """Bytes for each entry of the log, in files that were merged."""
        bytes_of, entries = {"journal": 0, "ltx": 0}, {"journal": 0, "ltx": 0}
        pages = list(self.folder.glob("main/ltx/[123]/*"))
        spans = [tuple(int(part, 16) for part in path.stem.split("-")) for path in pages]
        journals = list(self.folder.glob("main/journal/*"))
        for path in pages + journals:
            first, last = (int(part, 16) for part in path.stem.split("-"))
            if (first, last) in spans:
                kind = "journal" if path in journals else "ltx"
                bytes_of[kind] += path.stat().st_size
                entries[kind] += last + 1 - first
        return sum(bytes_of[kind] / max(1, entries[kind]) for kind in bytes_of)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("quire")
    parser.add_argument("--interval", default="10", help="of the uploads, in seconds")
    parser.add_argument("--seconds", type=float, default=1500)
    parser.add_argument("--rate", type=float, default=4, help="commits a second")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quire-costs-") as scratch:
        folder = pathlib.Path(scratch, "archive")
        command = [args.quire, "node", "--data-dir", f"{scratch}/node", "--node-id", "1"]
        command += ["--http-addr", f"{HOST}:{PORT}", "--raft-addr", f"{HOST}:{PORT + 1}"]
        command += ["--archive", f"file://{folder}", "--archive-interval", args.interval]
        with open(f"{scratch}/log", "wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as node:
            try:
                measure(Watch(folder), args.seconds, args.rate)
            finally:
                node.terminate()


def measure(watch: Watch, seconds: float, rate: float) -> None:
    for _ in range(100):
        try:
            post("/db/execute?timeout=5s", TABLES)
            break
        except OSError:
            time.sleep(0.2)
    began, number = time.monotonic(), 0
    watch.poll()
    before = len(watch.seen)
    while time.monotonic() - began < seconds:
        number += 1
        commit(number)
        watch.poll()
        time.sleep(max(0.0, number / rate - (time.monotonic() - began)))
    took = time.monotonic() - began
    puts = (len(watch.seen) - before) / took * MONTH
    stays = watch.merged() * number / took * DAY
    print(f"{number} commits in {took:.0f} s: {puts:,.0f} PUTs a month, {puts * PUTS_PRICE:.2f} dollars")
    print(f"{stays / 1e6:.0f} MB a day stay: after a year, {stays * 365 / 1e9 * GB_PRICE:.2f} dollars a month")


if __name__ == "__main__":
    main()
