"""What a program that can't load the extension does in a second, as a share of what it does with the extension.

    cargo build --release -p quire-node -p quire-vfs
    /usr/bin/python3 tests/measure/supervised.py target/release/quire

One node; the two take turns. Needs gcc and libsqlite3-dev.
"""

from __future__ import annotations

import os
import pathlib
import statistics
import subprocess
import sys
import tempfile

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"

HOST = "127.83.7.3"
# How many of each take a turn.
TURNS = {"select": 5000, "insert": 200, "update": 10}
NAMES = {
    "select": "selects of one row, in a tight loop",
    "insert": "commits of one row",
    "update": "commits of 200 pages",
}


def build(root: pathlib.Path) -> pathlib.Path:
    here = pathlib.Path(__file__).resolve().parent
    program = root / "statements"
    sources = [here / "statements.c", here.parent / "conformance/preload.c"]
    subprocess.run(["gcc", "-O2", "-o", program, *sources, "-lsqlite3"], check=True)
    return program


class Runner:
    """The program, on a database of its own."""

    def __init__(self, command: list[str], environment: dict[str, str]) -> None:
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment)
        self.read_line()

    def read_line(self) -> str:
        assert self.process.stdout
        line = self.process.stdout.readline()
        if not line:
            sys.exit(f"it has ended: {self.process.args!r}")
        return line

    def begin(self, what: str, count: int) -> None:
        assert self.process.stdin
        self.process.stdin.write(f"{what} {count}\n")
        self.process.stdin.flush()

    def time(self, what: str, count: int) -> float:
        """Microseconds of one."""
        self.begin(what, count)
        return float(self.read_line())

    def end(self) -> None:
        self.process.communicate()


def main(quire: pathlib.Path, rounds: int) -> None:
    with tempfile.TemporaryDirectory() as name:
        root = pathlib.Path(name)
        program = str(build(root))
        given = {key: value for key, value in os.environ.items() if not key.startswith("QUIRE_")}
        environment = given | {
            "XDG_CACHE_HOME": str(root / "cache"),
            "QUIRE_HTTP_ADDR": f"{HOST}:4001",
            "QUIRE_RAFT_ADDR": f"{HOST}:4002",
        }
        databases = root / "data/db"
        # Without the variable, the program doesn't load the extension.
        run = [str(quire), "run", "--data-dir", str(root / "data"), "--", "env", "-u", "QUIRE_EXTENSION", program]
        supervised = Runner([*run, str(databases / "supervised.db")], environment)
        extension = {"QUIRE_EXTENSION": str(quire.with_name("libquire_vfs.so"))}
        loaded = Runner([program, f"file:{databases}/loaded.db?vfs=quire"], environment | extension)
        for what, count in TURNS.items():
            pairs = [(supervised.time(what, count), loaded.time(what, count)) for _ in range(rounds + 1)]
            ours, theirs = (statistics.median(times) for times in zip(*pairs[1:]))
            print(f"{NAMES[what]}: {theirs / ours:.2f} ({ours:.1f} and {theirs:.1f} µs)")
        loaded.end()
        supervised.end()


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[1]).resolve(), int(sys.argv[2]) if len(sys.argv) > 2 else 15)
