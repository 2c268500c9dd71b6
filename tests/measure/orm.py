"""Compares two builds on the commit of an ORM, which inserts a row of 150 bytes into a table with three indexes.

    /usr/bin/python3 tests/measure/orm.py OLD/quire NEW/quire

Their clusters of three nodes take turns, on an MTU of 1500. Prints each case's rates, their ratio, and the bytes that
the leader sends for a commit, to both followers together. Needs root, iproute2, gcc and libsqlite3-dev.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import pathlib
import tempfile
import urllib.request

import compare
import network
import supervised

# With its indexes, a row takes about this many bytes.
ROW_BYTES = 230
# A case has this many writers, each of which commits so often in a turn.
CASES = {"1 writer": (1, 200), "16 writers": (16, 12)}


class Counted:
    """The turns of one build in one case, and the bytes that they cost."""

    def __init__(self, build: compare.Build, writers: int, commits: int) -> None:
        self.host, self.turn = build.host, build.apps(writers, "off", "orm", commits)
        self.commits_per_turn = writers * commits
        self.commits, self.bytes = 0, 0.0

    def sent(self) -> float:
        with urllib.request.urlopen(f"http://{self.host}:4101/debug/vars?key=quire_raft_sent_bytes_total") as response:
            return float(json.load(response)["quire_raft_sent_bytes_total"])

    def __call__(self) -> float:
        before = self.sent()
        rate = self.turn()
        self.bytes += self.sent() - before
        self.commits += self.commits_per_turn
        return rate


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", nargs=2, type=os.path.abspath, metavar="QUIRE")
    parser.add_argument("--seconds", type=float, default=15, help="for each case")
    parser.add_argument("--megabytes", type=int, default=10, help="the size of the database at the start")
    parser.add_argument("--megabits", type=int, help="limits the network to this many per second")
    arguments = parser.parse_args()
    network.isolate()
    with tempfile.TemporaryDirectory() as root, contextlib.ExitStack() as stack:
        program = str(supervised.build(pathlib.Path(root)))
        builds = [
            compare.Build(stack, quire, f"127.83.9.{n}", program) for n, quire in enumerate(arguments.programs, 1)
        ]
        for build in builds:
            build.apps(1, "off", "fill", arguments.megabytes * 1_000_000 // ROW_BYTES)()
        os.sync()
        if arguments.megabits:
            network.limit(arguments.megabits)
        for name, (writers, commits) in CASES.items():
            old, new = (Counted(build, writers, commits) for build in builds)
            compare.alternate(name, old, new, arguments.seconds)
            print(f"{'    bytes per commit':48}{old.bytes / old.commits:8.0f}   {new.bytes / new.commits:8.0f}")


if __name__ == "__main__":
    main()
