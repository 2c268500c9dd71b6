"""Counts the instructions in user space for each one-row commit, in an app and in the leader of three nodes.

    /usr/bin/python3 tests/measure/instructions.py OLD/quire NEW/quire

Needs valgrind, gcc and libsqlite3-dev. Under valgrind, timers fire more often per commit and batches are smaller, so
compare the counts only with each other.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import pathlib
import re
import shlex
import subprocess
import tempfile

import compare
import polls
import supervised

HOST = "127.83.9.9"
COMMITS = 480
# The number of writers, and whether they pipeline.
CASES = {"1 writer": (1, "off"), "16 pipelined writers": (16, "on")}
# Only one process runs under valgrind at a time, which keeps the others' timing close to normal.
ROLES = ("leader", "app")


def callgrind(directory: pathlib.Path) -> list[str]:
    return ["valgrind", "--quiet", "--tool=callgrind", f"--callgrind-out-file={directory}/callgrind.out"]


def wrap_leader(quire: str, directory: pathlib.Path) -> str:
    """Writes a `quire` that runs the first node under callgrind, and records that node's process id."""
    wrapper, pid = directory / "quire", shlex.quote(f"{directory}/pid")
    wrapper.write_text(
        f'#!/bin/sh\n[ -e {pid} ] && exec {shlex.quote(quire)} "$@"\n'
        f'echo $$ >{pid}\nexec {shlex.join([*callgrind(directory), quire])} "$@"\n'
    )
    wrapper.chmod(0o755)
    return str(wrapper)


def measure(quire: str, program: str, case: str, role: str, directory: pathlib.Path) -> float:
    """Instructions per commit. Leaves the profile in `directory`."""
    writers, pipeline = CASES[case]
    with contextlib.ExitStack() as stack:
        nodes = wrap_leader(quire, directory) if role == "leader" else quire
        extension, root = stack.enter_context(polls.cluster(nodes, HOST))
        command = [program, f"file:{root}/1/db/app.db?vfs=quire&pipeline={pipeline}"]
        runners: list[supervised.Runner] = []
        for _ in range(writers):
            prefix = callgrind(directory) if role == "app" and not runners else []
            runners.append(supervised.Runner(prefix + command, os.environ | {"QUIRE_EXTENSION": extension}))
            stack.callback(runners[-1].end)
        pid = runners[0].process.pid if role == "app" else int((directory / "pid").read_text())
        each = COMMITS // writers
        # The first run warms up.
        for count, action in (each // 4, "--zero"), (each, "--dump"):
            compare.rate(runners, "insert", count)
            subprocess.run(["callgrind_control", action, str(pid)], check=True, capture_output=True)
    [total] = re.findall(r"^totals: (\d+)", (directory / "callgrind.out.1").read_text(), re.MULTILINE)
    return int(total) / (each if role == "app" else each * writers)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", nargs="+", type=os.path.abspath, metavar="QUIRE")
    parser.add_argument("--only", default="", metavar="REGEX", help="selects cases by name")
    parser.add_argument("--keep", metavar="DIRECTORY", help="keeps the profiles there, for callgrind_annotate")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as root:
        program = str(supervised.build(pathlib.Path(root)))
        for case, role in itertools.product(CASES, ROLES):
            if re.search(arguments.only, f"{case}, {role}"):
                print(f"{case}, {role}".ljust(30), end="")
                for quire in arguments.programs:
                    directory = pathlib.Path(tempfile.mkdtemp(prefix=f"{role}-", dir=arguments.keep or root))
                    print(f"{measure(quire, program, case, role, directory):12,.0f}", end="")
                print(flush=True)


if __name__ == "__main__":
    main()
