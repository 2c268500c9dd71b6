"""Compares the speed of two builds, in short turns that alternate between their clusters of three nodes.

    /usr/bin/python3 tests/measure/compare.py OLD/quire NEW/quire

Prints the median of the turns' ratios, new to old, and its quartiles. Exits with 1 if three quarters of a case's turns
are more than 5 % slower. Needs gcc and libsqlite3-dev, and wrk for the cases of --pocketbase.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import os
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable

import pocketbase
import polls
import supervised

TOLERANCE = 0.95
# Runs one turn, and returns its operations per second.
Turn = Callable[[], float]


def rate(runners: list[supervised.Runner], what: str, count: int) -> float:
    """Statements per second, while each of the programs runs so many."""
    began = time.monotonic()
    for runner in runners:
        runner.begin(what, count)
    for runner in runners:
        runner.read_line()
    return len(runners) * count / (time.monotonic() - began)


class Build:
    """A cluster of one build. Its methods prepare a case."""

    def __init__(self, stack: contextlib.ExitStack, quire: str, host: str, program: str) -> None:
        self.stack, self.quire, self.host, self.program = stack, quire, host, program
        self.extension, self.root = stack.enter_context(polls.cluster(quire, host))
        self.site: pocketbase.Site | None = None

    def start(self, command: list[str], environment: dict[str, str]) -> supervised.Runner:
        runner = supervised.Runner(command, os.environ | environment)
        self.stack.callback(runner.end)
        return runner

    def apps(self, processes: int, pipeline: str, what: str, count: int, node: int = 1) -> Turn:
        command = [self.program, f"file:{self.root}/{node}/db/app.db?vfs=quire&pipeline={pipeline}"]
        runners = [self.start(command, {"QUIRE_EXTENSION": self.extension}) for _ in range(processes)]
        return functools.partial(rate, runners, what, count)

    def http(self, client: str, flags: list[str]) -> Turn:
        command = [client, "bench", "http", "--url", f"http://{self.host}:4101", "--seconds", "1", "--turns", "1"]

        def turn() -> float:
            report = json.loads(subprocess.check_output([*command, "--json", *flags], cwd=self.root))
            return float(report["runs"][0]["turns"][0]["http_per_second"])

        return turn

    def supervised(self, what: str, count: int) -> Turn:
        """A program without the extension, on a single node of its own."""
        data, port = self.root / what, 4301 if what == "insert" else 4303
        flags = [
            "--data-dir",
            str(data),
            "--http-addr",
            f"{self.host}:{port}",
            "--raft-addr",
            f"{self.host}:{port + 1}",
        ]
        app = ["env", "-u", "QUIRE_EXTENSION", self.program, f"{data}/db/app.db"]
        runner = self.start([self.quire, "run", *flags, "--", *app], {"XDG_CACHE_HOME": str(self.root / "cache")})
        return functools.partial(rate, [runner], what, count)

    def app(self, program: str, load: pocketbase.Load, route: str) -> Turn:
        """PocketBase behind --listen, on three nodes of its own."""
        self.site = self.site or pocketbase.Site(self.stack, program, self.host, self.quire)
        return functools.partial(self.site.rate, load, route)


def app_cases(program: str) -> dict[str, Callable[[Build], Turn]]:
    return {
        f"PocketBase: {name} {route}": functools.partial(Build.app, program=program, load=load, route=route)
        for name, load in pocketbase.LOADS.items()
        for route in pocketbase.ROUTES
        if route != "direct"
    }


def cases(client: str) -> dict[str, Callable[[Build], Turn]]:
    """How to prepare each case. `client` is the program that sends the HTTP requests to both builds."""
    return {
        "1 writer": lambda build: build.apps(1, "off", "insert", 200),
        "1 writer on a follower": lambda build: build.apps(1, "off", "insert", 150, node=2),
        "16 writers": lambda build: build.apps(16, "off", "insert", 12),
        "16 pipelined writers": lambda build: build.apps(16, "on", "insert", 50),
        "reads": lambda build: build.apps(1, "off", "select", 50_000),
        "1 HTTP client, inserts": lambda build: build.http(client, ["--concurrency", "1"]),
        "16 HTTP clients, inserts": lambda build: build.http(client, ["--concurrency", "16"]),
        "16 HTTP clients, reads": lambda build: build.http(client, ["--concurrency", "16", "--read", "weak"]),
        "supervised commits": lambda build: build.supervised("insert", 300),
        "supervised reads": lambda build: build.supervised("select", 5000),
    }


def alternate(name: str, old: Turn, new: Turn, seconds: float) -> bool:
    """Prints a case's figures, after at least four turns and one for warming up. Returns whether `new` is slower."""
    pairs = [(old(), new())]
    until = time.monotonic() + seconds
    while len(pairs) < 5 or time.monotonic() < until:
        rates = {turn: turn() for turn in ((old, new) if len(pairs) % 2 else (new, old))}
        pairs.append((rates[old], rates[new]))
    before, after = map(statistics.median, zip(*pairs[1:]))
    low, median, high = statistics.quantiles(b / a for a, b in pairs[1:])
    figures = f"{before:8.0f}/s {after:8.0f}/s   {median:.2f} ({low:.2f} to {high:.2f}, {len(pairs) - 1} turns)"
    print(f"{name:48}{figures}{'   SLOWER' if high < TOLERANCE else ''}", flush=True)
    return high < TOLERANCE


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", nargs=2, type=os.path.abspath, metavar="QUIRE")
    parser.add_argument("--seconds", type=float, default=15, help="for each case")
    parser.add_argument("--only", default="", metavar="REGEX", help="selects cases by name")
    parser.add_argument("--pocketbase", type=os.path.abspath, metavar="PROGRAM", help="adds its cases")
    arguments = parser.parse_args()
    known = cases(arguments.programs[1]) | (app_cases(arguments.pocketbase) if arguments.pocketbase else {})
    selected = {name: case for name, case in known.items() if re.search(arguments.only, name)}
    if not selected:
        parser.error("--only selects no case")
    is_slower = False
    with tempfile.TemporaryDirectory() as root, contextlib.ExitStack() as stack:
        program = str(supervised.build(pathlib.Path(root)))
        builds = [Build(stack, quire, f"127.83.9.{n}", program) for n, quire in enumerate(arguments.programs, 1)]
        for name, prepare in selected.items():
            old, new = map(prepare, builds)
            is_slower |= alternate(name, old, new, arguments.seconds)
    return int(is_slower)


if __name__ == "__main__":
    sys.exit(main())
