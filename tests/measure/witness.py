"""Two machines with a witness: how long a failover pauses writes, and what the witness costs in throughput.

    /usr/bin/python3 tests/measure/witness.py target/release/quire --failovers 100 --pairs 4

Failovers: each machine is a `quire run --single --files` with its own node, and the store has 50 ms of latency. The
leader or the follower is killed or frozen, with or without the app. The pause is the longest time between two commits
of an HTTP client on the survivor, or of the app if it runs there. The time that an app takes to move is listed apart.

Throughput: a pair with a witness and a pair without take turns, first with the store and then without it. Both have an
archive. That needs gcc and libsqlite3-dev.

Exits with 1 if fewer than 95 % of the pauses are under 3 s.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import itertools
import json
import os
import pathlib
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import compare
import supervised
import takeover

NETWORK = "127.83.11"
STORE = f"{NETWORK}.250:9000"
STORE_LATENCY_MS = 50
ENVIRONMENT = os.environ | {
    "AWS_ENDPOINT_URL": f"http://{STORE}",
    "AWS_ACCESS_KEY_ID": "key",
    "AWS_SECRET_ACCESS_KEY": "secret",
    "AWS_REGION": "us-east-1",
}
MACHINES = (1, 2)
MAX_PAUSE, MIN_SHARE = 3, 0.95
# How long writes are watched after they have resumed, as the app could still lose its claim.
WATCH_TIME = 3
APP = """
import os, pathlib, sqlite3, time
db = sqlite3.connect("app.db", timeout=30, isolation_level=None)
db.execute("CREATE TABLE IF NOT EXISTS t(n)")
while True:
    pathlib.Path("files/last").write_text(str(time.time()))
    db.execute("INSERT INTO t VALUES (1)")
    with open("../commits", "a") as log:
        print(time.monotonic(), pathlib.Path.cwd().name, os.getpid(), file=log)
    time.sleep(0.05)
"""


class Failure(NamedTuple):
    role: str
    how: signal.Signals
    has_app: bool

    def __str__(self) -> str:
        return f"{self.how.name} of the {self.role}, {'with' if self.has_app else 'without'} the app"


class Failover(NamedTuple):
    failure: Failure
    pause: float
    app_pause: float
    has_app_restarted: bool


class Commit(NamedTuple):
    at: float
    machine: int
    pid: int


def longest_gap(times: list[float]) -> float:
    return max(later - earlier for earlier, later in zip(times, times[1:]))


class Pair(contextlib.ExitStack):
    def __init__(self, root: pathlib.Path, number: int, command: list[str]) -> None:
        """`command` begins with the program and its subcommand."""
        super().__init__()
        self.root, self.host, self.command = root / str(number), f"{NETWORK}.{number}", command
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.root.mkdir()
        (self.root / "key").touch(0o600)
        (self.root / "key").write_bytes(os.urandom(32))
        (self.root / "commits").touch()
        for n in MACHINES:
            (self.root / f"{n}/files").mkdir(parents=True)
            self.start(n)
            self.callback(self.send_signal, n, signal.SIGKILL)

    def start(self, n: int) -> None:
        flags = ["--data-dir", "node", "--node-id", str(n), "--cluster-key", "../key", "--bootstrap-expect", "2"]
        flags += ["--join", f"{self.host}:4201,{self.host}:4202", "--archive", f"s3://bucket/{self.root.name}"]
        flags += ["--http-addr", f"{self.host}:410{n}", "--raft-addr", f"{self.host}:420{n}", "--leader", "manual"]
        command = [*self.command[:2], *flags, *self.command[2:]]
        with (self.root / f"{n}.log").open("ab") as log:
            self.processes[n] = subprocess.Popen(command, cwd=self.root / str(n), env=ENVIRONMENT, stderr=log)

    def send_signal(self, n: int, how: signal.Signals) -> None:
        if self.processes[n].poll() is not None:
            return
        for pid in takeover.with_descendants(self.processes[n].pid):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, how)
        if how == signal.SIGKILL:
            self.processes[n].wait()

    def request(self, n: int, path: str, body: object = None) -> Any:
        """Empty if it fails."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://{self.host}:410{n}{path}", data, {"Content-Type": "application/json"})
        with contextlib.suppress(OSError), urllib.request.urlopen(request, timeout=takeover.WAIT_TIMEOUT) as response:
            return json.loads(response.read() or "{}")
        return {}

    def execute(self, n: int, sql: str) -> bool:
        response = self.request(n, "/db/execute", [sql])
        return bool(response) and "error" not in str(response)

    def wait_healthy(self, leader: int) -> None:
        def is_healthy() -> bool:
            if self.request(leader, "/status?key=store.raft.state") != "Leader":
                self.request(leader, "/leader?wait", {"id": str(leader)})
                return False
            verdict = self.request(leader, "/nodes?ver=2&details").get("verdict", {})
            return bool(verdict.get("failures_tolerated") == int("--witness" in self.command))

        takeover.wait(f"pair {self.root.name} to be healthy", is_healthy)

    def commits(self) -> list[Commit]:
        lines = map(str.split, (self.root / "commits").read_text().split("\n")[:-1])
        return [Commit(float(at), int(machine), int(pid)) for at, machine, pid in lines]

    def fail_over(self, failure: Failure) -> Failover:
        takeover.wait("the app", self.commits)
        active = self.commits()[-1].machine
        victim, survivor = (active, 3 - active) if failure.has_app else (3 - active, active)
        leader = victim if failure.role == "leader" else survivor
        self.wait_healthy(leader)
        takeover.wait("the table", lambda: self.execute(survivor, "CREATE TABLE IF NOT EXISTS t(n)"))
        time.sleep(takeover.SETTLE_TIME + random.random())
        self.wait_healthy(leader)
        before = self.commits()[-1]
        (self.root / "commits").write_text("")
        writes = [time.monotonic()]
        self.send_signal(victim, failure.how)

        def has_resumed() -> bool:
            if self.execute(survivor, "INSERT INTO t VALUES (1)"):
                writes.append(time.monotonic())
            return len(writes) > 1 and any(commit.at > writes[1] + WATCH_TIME for commit in self.commits())

        takeover.wait(f"writes of pair {self.root.name} after {failure}", has_resumed)
        commits = [before, *self.commits()]
        if failure.how == signal.SIGKILL:
            self.start(victim)
        else:
            self.send_signal(victim, signal.SIGCONT)
        app_pause = longest_gap([commit.at for commit in commits])
        pause = max(longest_gap(writes), 0 if failure.has_app else app_pause)
        print(f"pair {self.root.name}: {failure}: {pause:.2f} s; the app {app_pause:.2f} s", file=sys.stderr)
        return Failover(failure, pause, app_pause, commits[-1].pid != before.pid)


def print_times(name: object, times: list[float]) -> None:
    if times:
        print(f"{name!s:48}median {statistics.median(times):.2f} s, maximum {max(times):.2f} s (of {len(times)})")


def measure_failovers(quire: str, root: pathlib.Path, count: int, pairs: int) -> bool:
    choices = itertools.product(("leader", "follower"), (signal.SIGKILL, signal.SIGSTOP), (False, True))
    kinds = list(itertools.starmap(Failure, choices))
    pending = itertools.islice(itertools.cycle(kinds), count)
    command = [quire, "run", "--witness", "--single=app", "--restart", "--db", "app.db", "--files", "files"]

    def run(number: int) -> list[Failover]:
        with Pair(root, number, [*command, "--", sys.executable, "-c", APP]) as pair:
            return [pair.fail_over(failure) for failure in pending]

    with ThreadPoolExecutor(pairs) as pool:
        results = list(itertools.chain.from_iterable(pool.map(run, range(1, pairs + 1))))
    for kind in kinds:
        print_times(kind, [it.pause for it in results if it.failure == kind])
    print_times("all pauses", [it.pause for it in results])
    print_times("an app that has to move", [it.app_pause for it in results if it.failure.has_app])
    short = sum(it.pause < MAX_PAUSE for it in results)
    restarts = sum(it.has_app_restarted and not it.failure.has_app for it in results)
    print(f"{short} of {count} pauses were under {MAX_PAUSE} s; an app on the survivor restarted {restarts} times")
    return short >= MIN_SHARE * count


def measure_throughput(quire: str, root: pathlib.Path, store: subprocess.Popen[bytes], seconds: float) -> None:
    program = str(supervised.build(root))
    extension = subprocess.check_output([quire, "extension", "--print-path", "--dir", f"{root}/lib"], text=True)
    with contextlib.ExitStack() as stack:

        def writers(pair: Pair, processes: int, pipeline: str, count: int) -> compare.Turn:
            pair.wait_healthy(leader=1)
            command = [program, f"file:{pair.root}/1/node/db/app.db?vfs=quire&pipeline={pipeline}"]
            environment = os.environ | {"QUIRE_EXTENSION": extension.strip()}
            runners = [supervised.Runner(command, environment) for _ in range(processes)]
            for runner in runners:
                stack.callback(runner.end)
            return functools.partial(compare.rate, runners, "insert", count)

        commands = {201: [quire, "node"], 202: [quire, "node", "--witness"]}
        pairs = [stack.enter_context(Pair(root, number, command)) for number, command in commands.items()]
        loads = {"1 writer": (1, "off", 200), "16 pipelined writers": (16, "on", 50)}
        turns = {name: [writers(pair, *load) for pair in pairs] for name, load in loads.items()}
        print(f"{'commits':48}{'without':>10} {'with':>10}   ratio (quartiles)")
        for state in ("up", "down"):
            for name, (plain, witnessed) in turns.items():
                compare.alternate(f"{name}, the store is {state}", plain, witnessed, seconds)
            store.kill()
        # A node that ran alone would be faster.
        if any("continues alone" in log.read_text() for log in pairs[1].root.glob("*.log")):
            sys.exit("the pair has failed over meanwhile: measure on a quiet machine")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("quire", type=os.path.abspath)
    parser.add_argument("--failovers", type=int, default=16, help="0 skips them")
    parser.add_argument("--pairs", type=int, default=2, help="how many fail over side by side")
    parser.add_argument("--seconds", type=float, default=30, help="for each case of throughput; 0 skips them")
    parser.add_argument("--dir", type=os.path.abspath, help="a new directory that keeps the data and logs")
    args = parser.parse_args()
    with contextlib.ExitStack() as stack:
        root = pathlib.Path(args.dir or stack.enter_context(tempfile.TemporaryDirectory()))
        root.mkdir(exist_ok=True)
        server = [sys.executable, str(pathlib.Path(__file__).resolve().parents[1] / "src/s3.py"), STORE]
        server += ["key", "secret", json.dumps({"latency": STORE_LATENCY_MS}), "1000"]
        store = stack.enter_context(subprocess.Popen(server, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL))
        stack.callback(store.kill)
        if not (store.stdout and store.stdout.readline()):
            sys.exit(f"the store can't listen on {STORE}")
        is_fast = not args.failovers or measure_failovers(args.quire, root, args.failovers, args.pairs)
        if args.seconds:
            measure_throughput(args.quire, root, store, args.seconds)
    return int(not is_fast)


if __name__ == "__main__":
    sys.exit(main())
