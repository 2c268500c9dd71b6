"""The cost of a write transaction that changes nothing: workers poll an empty queue on a cluster of three nodes.

    /usr/bin/python3 tests/measure/polls.py target/release/quire

Each worker is a process with the extension. With several programs, their clusters take turns.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import multiprocessing
import os
import pathlib
import sqlite3
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Iterator

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"

POLL = "UPDATE jobs SET worker = 1 WHERE worker IS NULL"
NODES = (1, 2, 3)
# In seconds.
START_TIMEOUT, BUSY_TIMEOUT = 60, 30


def wait_until_ready(address: str) -> None:
    deadline = time.monotonic() + START_TIMEOUT
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError), urllib.request.urlopen(f"http://{address}/readyz"):
            return
        time.sleep(0.1)
    raise TimeoutError(address)


@contextlib.contextmanager
def cluster(quire: str, host: str) -> Iterator[tuple[str, pathlib.Path]]:
    """Starts a cluster that node 1 leads. Yields its extension, and the parent of its data directories."""
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        root = pathlib.Path(name)
        join: list[str] = []
        for node in NODES:
            flags = ["--data-dir", f"{root}/{node}", "--http-addr", f"{host}:{4100 + node}"]
            command = [quire, "node", *flags, "--raft-addr", f"{host}:{4200 + node}", *join]
            # 0.1.0 would refuse the flag.
            environment = os.environ | {"QUIRE_LEADER": "manual"}
            process = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL, env=environment))
            stack.callback(process.kill)
            wait_until_ready(f"{host}:{4100 + node}")
            join = join or ["--join", subprocess.check_output([quire, "invite", "--token", *flags], text=True).strip()]
        extension = subprocess.check_output([quire, "extension", "--print-path", "--dir", f"{root}/lib"], text=True)
        yield extension.strip(), root


def work(extension: str, uri: str, seconds: float) -> list[float]:
    """The duration of each poll."""
    loader = sqlite3.connect(":memory:")
    loader.enable_load_extension(True)
    loader.load_extension(extension)
    db = sqlite3.connect(uri, uri=True, timeout=BUSY_TIMEOUT, isolation_level=None)
    db.execute("CREATE TABLE IF NOT EXISTS jobs(worker)")
    times = [time.monotonic()]
    while times[-1] < times[0] + seconds:
        db.execute(POLL)
        times.append(time.monotonic())
    return [after - before for before, after in zip(times, times[1:])]


def measure(extension: str, uri: str, workers: int, seconds: float) -> tuple[float, float]:
    """Polls per second, and their median duration in microseconds."""
    with multiprocessing.Pool(workers) as pool:
        results = pool.starmap(work, [(extension, uri, seconds)] * workers, chunksize=1)
    rate = sum(len(durations) / sum(durations) for durations in results)
    return rate, 1e6 * statistics.median(itertools.chain(*results))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="+")
    parser.add_argument("--seconds", type=float, default=1)
    parser.add_argument("--turns", type=int, default=3)
    arguments = parser.parse_args()
    with contextlib.ExitStack() as stack:
        clusters = [stack.enter_context(cluster(it, f"127.83.8.{n}")) for n, it in enumerate(arguments.programs, 1)]
        for (role, node), pipeline, workers in itertools.product(
            [("leader", 1), ("follower", 2)], ["off", "on"], [1, 16]
        ):
            uri = f"{node}/db/jobs.db?vfs=quire&pipeline={pipeline}"
            turns = [
                [measure(extension, f"file:{root}/{uri}", workers, arguments.seconds) for extension, root in clusters]
                for _ in range(arguments.turns)
            ]
            medians = [map(statistics.median, zip(*figures)) for figures in zip(*turns)]
            cells = "".join(f"{rate:9.0f}/s, p50 {latency:6.0f} µs" for rate, latency in medians)
            print(f"{role:8} pipeline={pipeline:3} {workers:2} workers{cells}")


if __name__ == "__main__":
    main()
