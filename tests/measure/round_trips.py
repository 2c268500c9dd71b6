"""Commits of an app with --single on three nodes that are far apart: supervised, and with the extension, in turns.

    /usr/bin/python3 tests/measure/round_trips.py target/release/quire --round-trip-ms 20

Needs gcc and libsqlite3-dev.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import pathlib
import queue
import selectors
import socket
import statistics
import subprocess
import tempfile
import threading
import time

import polls
import supervised

HOST = "127.83.11.1"
COMMITS_PER_TURN = 25
Address = tuple[str, int]


def relay(public: Address, node: Address, delay: float) -> None:
    """Passes datagrams between a node and its peers, and delays each, until the program exits."""
    due: queue.SimpleQueue[tuple[float, socket.socket, bytes, Address]] = queue.SimpleQueue()
    front = socket.socket(type=socket.SOCK_DGRAM)
    front.bind(public)

    def receive() -> None:
        backs: dict[Address, socket.socket] = {}
        selector = selectors.DefaultSelector()
        selector.register(front, selectors.EVENT_READ)
        while True:
            for key, _ in selector.select():
                data, sender = (backs[key.data] if key.data else front).recvfrom(1 << 16)
                if not key.data and sender not in backs:
                    backs[sender] = socket.socket(type=socket.SOCK_DGRAM)
                    backs[sender].bind((HOST, 0))
                    selector.register(backs[sender], selectors.EVENT_READ, sender)
                out, to = (front, key.data) if key.data else (backs[sender], node)
                due.put((time.monotonic() + delay, out, data, to))

    def send() -> None:
        while True:
            at, out, data, to = due.get()
            time.sleep(max(0.0, at - time.monotonic()))
            out.sendto(data, to)

    for work in receive, send:
        threading.Thread(target=work, daemon=True).start()


def start_cluster(stack: contextlib.ExitStack, quire: str, root: pathlib.Path, round_trip: float) -> None:
    join: list[str] = []
    for node in polls.NODES:
        relay((HOST, 4300 + node), (HOST, 4200 + node), round_trip / 2)
        flags = ["--data-dir", f"{root}/{node}", "--http-addr", f"{HOST}:{4100 + node}"]
        raft = ["--raft-addr", f"{HOST}:{4200 + node}", "--raft-adv-addr", f"{HOST}:{4300 + node}"]
        command = [quire, "node", "--leader", "manual", *flags, *raft, *join]
        process = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
        stack.callback(process.kill)
        polls.wait_until_ready(f"{HOST}:{4100 + node}")
        join = join or ["--join", subprocess.check_output([quire, "invite", "--token", *flags], text=True).strip()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("quire", type=os.path.abspath)
    parser.add_argument("--round-trip-ms", type=float, default=20)
    parser.add_argument("--turns", type=int, default=7)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        root = pathlib.Path(name)
        program = str(supervised.build(root))
        start_cluster(stack, args.quire, root, args.round_trip_ms / 1000)
        environment = os.environ | {"XDG_CACHE_HOME": str(root / "cache")}
        run = [args.quire, "run", "--quiet", "--data-dir", f"{root}/1"]
        # The program loads the extension if the variable names it.
        commands = [
            [*run, "--single=supervised", "--", "env", "-u", "QUIRE_EXTENSION", program, f"{root}/1/db/supervised.db"],
            [*run, "--single=loaded", "--", program, f"file:{root}/1/db/loaded.db?vfs=quire"],
        ]
        runners = [supervised.Runner(command, environment) for command in commands]
        for runner in runners:
            stack.callback(runner.end)
        turns = [[1e6 / runner.time("insert", COMMITS_PER_TURN) for runner in runners] for _ in range(args.turns)]
        ours, theirs = map(statistics.median, zip(*turns))
        ratio = statistics.median(first / second for first, second in turns)
        print(f"commits per second: {ours:.1f} supervised, {theirs:.1f} with the extension; ratio {ratio:.2f}")


if __name__ == "__main__":
    main()
