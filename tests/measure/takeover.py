#!/usr/bin/python3
"""How long a standby takes to start a --single app, if the app's machine also leads.

    /usr/bin/python3 tests/measure/takeover.py target/release/quire --rounds 10

Each of three machines is a `quire run` with its own node. A lost machine is paused, so it refuses no packet.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import pathlib
import signal
import statistics
import subprocess
import tempfile
import time
from typing import Any, Callable

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"

MACHINES = (1, 2, 3)
WAIT_TIMEOUT = 60
# A node that has just started can't vouch for its claims.
SETTLE_TIME = 6


def wait(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(0.1)


def with_descendants(pid: int) -> list[int]:
    children = pathlib.Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [pid, *(below for child in children for below in with_descendants(int(child)))]


class Site:
    def __init__(self, quire: str, root: pathlib.Path, port: int) -> None:
        self.quire, self.root, self.port = quire, root, port
        self.commands: dict[int, subprocess.Popen[bytes]] = {}
        (root / "key").touch(0o600)
        (root / "key").write_bytes(os.urandom(32))
        (root / "starts").touch()

    def address(self, offset: int) -> str:
        return f"127.0.0.1:{self.port + offset}"

    def start(self, n: int) -> None:
        peers = ",".join(self.address(10 + other) for other in MACHINES)
        flags = ["--data-dir", str(n), "--node-id", str(n), "--cluster-key", "key", "--bootstrap-expect", "3"]
        flags += ["--join", peers, "--http-addr", self.address(n), "--raft-addr", self.address(10 + n)]
        app = ["sh", "-c", "date +%s.%N >>starts; exec sleep 3600"]
        command = [self.quire, "run", "--single=app", "--db", f"{n}.db", "--name", "app", *flags, "--", *app]
        self.commands[n] = subprocess.Popen(command, cwd=self.root, stderr=subprocess.DEVNULL)

    def cli(self, *words: str) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run([self.quire, *words, "--http-addr", self.address(1)], capture_output=True, check=False)

    def app(self) -> Any:
        status = self.cli("status", "--json")
        return json.loads(status.stdout)["apps"][0] if status.returncode == 0 and b'"ready":[' in status.stdout else {}

    def starts(self) -> list[float]:
        return [float(line) for line in (self.root / "starts").read_text().split()]

    def measure(self, stop: signal.Signals) -> float:
        wait("two standbys", lambda: len(self.app().get("ready", [])) == 2)
        n = int(self.app()["node"])
        self.cli("leader", "--to", str(n)).check_returncode()
        time.sleep(SETTLE_TIME)
        processes, before, began = with_descendants(self.commands[n].pid), len(self.starts()), time.time()
        for pid in processes if stop == signal.SIGSTOP else processes[:1]:
            os.kill(pid, stop)
        wait("the takeover", lambda: len(self.starts()) > before)
        for pid in processes if stop == signal.SIGSTOP else []:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.commands[n].wait()
        self.start(n)
        return self.starts()[before] - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("quire", type=os.path.abspath)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--port", type=int, default=24600)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as root:
        site = Site(args.quire, pathlib.Path(root), args.port)
        try:
            for n in MACHINES:
                site.start(n)
            for name, stop in ("a lost machine", signal.SIGSTOP), ("a clean stop", signal.SIGTERM):
                times = [site.measure(stop) for _ in range(args.rounds)]
                print(f"{name}: median {statistics.median(times):.2f} s, maximum {max(times):.2f} s", flush=True)
        finally:
            for command in site.commands.values():
                command.terminate()
                command.wait()


if __name__ == "__main__":
    main()
