"""Compares the commit of an ORM with dqlite's, by one writer on the leader of three nodes.

    /usr/bin/python3 tests/measure/dqlite.py target/release/quire

This process makes both sides' commits, in turns: through the extension, and over dqlite's socket, as its own driver
does. Prints dqlite's rate, Quire's, and their ratio. Needs root, for a network with an MTU of 1500, and `dqlite-demo`,
which Debian's package go-dqlite has.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import os
import shutil
import socket
import sqlite3
import struct
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator

import compare
import network
import polls

HOST = "127.83.11.1"
START_TIMEOUT_SECONDS = 90
COMMITS_PER_TURN = 200
# The same as in statements.c.
SCHEMA = (
    "CREATE TABLE orm(id INTEGER PRIMARY KEY AUTOINCREMENT, owner INT, slug TEXT, created TEXT, body TEXT)",
    "CREATE INDEX orm_owner ON orm(owner)",
    "CREATE UNIQUE INDEX orm_slug ON orm(slug)",
    "CREATE INDEX orm_created ON orm(created)",
)
INSERT = (
    "INSERT INTO orm(owner, slug, created, body) VALUES"
    "(abs(random() % 1000), hex(randomblob(10)), strftime('%Y-%m-%d %H:%M:%f'), hex(randomblob(50)))"
)
# Message types of dqlite's wire protocol, and the role that votes.
FAILURE, OPEN, EXEC_SQL, CLUSTER = 0, 3, 8, 16
VOTER = 0
WORD = struct.Struct("<Q")
HEADER = struct.Struct("<IB3x")


def text(value: str) -> bytes:
    """Terminated, and padded to whole words."""
    encoded = value.encode()
    return encoded + bytes(WORD.size - len(encoded) % WORD.size)


class Client:
    """A connection to one node of dqlite."""

    def __init__(self, stack: contextlib.ExitStack, port: int) -> None:
        self.socket = stack.enter_context(socket.create_connection((HOST, port)))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.responses = stack.enter_context(self.socket.makefile("rb"))
        self.socket.sendall(WORD.pack(1))

    def request(self, kind: int, body: bytes) -> bytes:
        self.socket.sendall(HEADER.pack(len(body) // WORD.size, kind) + body)
        words, kind = HEADER.unpack(self.responses.read(HEADER.size))
        response = self.responses.read(words * WORD.size)
        if kind == FAILURE:
            raise RuntimeError("dqlite: " + response[WORD.size :].rstrip(b"\0").decode())
        return response

    def count_voters(self) -> int:
        # After their number, each member has an id, an address and a role.
        members, voters = self.request(CLUSTER, WORD.pack(1))[WORD.size :], 0
        while members:
            address = members[WORD.size :].split(b"\0")[0].decode()
            role_at = WORD.size + len(text(address))
            voters += WORD.unpack_from(members, role_at)[0] == VOTER
            members = members[role_at + WORD.size :]
        return voters

    def open(self, name: str) -> None:
        self.request(OPEN, text(name) + WORD.pack(0) + text(""))

    def execute(self, sql: str) -> None:
        """A connection's only database has the id 0."""
        self.request(EXEC_SQL, WORD.pack(0) + text(sql))


def wait_for(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"dqlite: {what}")
        time.sleep(0.1)


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


@contextlib.contextmanager
def dqlite(demo: str) -> Iterator[Client]:
    """Starts three nodes with the default settings, and yields a connection to the first, which leads."""
    with tempfile.TemporaryDirectory() as root, contextlib.ExitStack() as stack:
        join: list[str] = []
        for node in polls.NODES:
            api, address = 8000 + node, f"{HOST}:{9000 + node}"
            command = [demo, "--dir", root, "--api", f"{HOST}:{api}", "--db", address, *join]
            stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
            wait_for("a node's start", functools.partial(listens, api))
            join = join or ["--join", address]
        client = Client(stack, 9001)
        wait_for("three voters", lambda: client.count_voters() == len(polls.NODES))
        client.open("app")
        yield client


def commit_rate(execute: Callable[[str], object]) -> float:
    began = time.monotonic()
    for _ in range(COMMITS_PER_TURN):
        execute("BEGIN IMMEDIATE")
        execute(INSERT)
        execute("COMMIT")
    return COMMITS_PER_TURN / (time.monotonic() - began)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("quire", type=os.path.abspath)
    parser.add_argument("--seconds", type=float, default=15)
    arguments = parser.parse_args()
    demo = shutil.which("dqlite-demo")
    if demo is None:
        parser.error("dqlite-demo is missing: apt-get install go-dqlite")
    network.isolate()
    with dqlite(demo) as peer, polls.cluster(arguments.quire, HOST) as (extension, root):
        loader = sqlite3.connect(":memory:")
        loader.enable_load_extension(True)
        loader.load_extension(extension)
        db = sqlite3.connect(f"file:{root}/1/db/app.db?vfs=quire", uri=True, isolation_level=None)
        for sql in SCHEMA:
            peer.execute(sql)
            db.execute(sql)
        turns = functools.partial(commit_rate, peer.execute), functools.partial(commit_rate, db.execute)
        compare.alternate("1 writer: dqlite, Quire", *turns, arguments.seconds)


if __name__ == "__main__":
    main()
