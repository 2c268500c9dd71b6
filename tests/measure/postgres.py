"""Compares one-row commits with PostgreSQL's, on this disk and on one whose syncs take 1 ms longer.

    /usr/bin/python3 tests/measure/postgres.py target/release/quire

Starts a primary and two standbys, of which one must acknowledge each commit. `quire bench` takes turns with them.
Prints the table of docs/reference/performance.md. Needs root, for a network with an MTU of 1500, and PostgreSQL's
programs, which it runs as the user postgres.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import pathlib
import shutil
import signal
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator

import network

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"

PORT = 25432
START_TIMEOUT_SECONDS = 60
# Quire's commits per second, and the median of the turns' ratios to PostgreSQL's.
Cell = tuple[float, float]


def postgres_program(name: str) -> list[str]:
    """Debian keeps the server's programs off the PATH."""
    found = max(pathlib.Path("/usr/lib/postgresql").glob(f"*/bin/{name}"), default=shutil.which(name) or name)
    return ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups", str(found)]


def wait_for(url: str, condition: str) -> None:
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    query = ["psql", "--no-psqlrc", "--tuples-only", "--no-align", "--command", f"SELECT {condition}", url]
    while subprocess.run(query, capture_output=True, text=True, check=False).stdout != "t\n":
        if time.monotonic() > deadline:
            raise TimeoutError(f"PostgreSQL: {condition}")
        time.sleep(0.1)


@contextlib.contextmanager
def postgres(quire: str, root: pathlib.Path, delay: list[str]) -> Iterator[str]:
    """Starts the three servers, and yields the primary's URL. Clients use TCP, as they would across a network."""
    url = f"postgres://postgres@127.0.0.1:{PORT}/postgres"
    shutil.chown(root, "postgres")
    with contextlib.ExitStack() as stack:
        for number in (1, 2, 3):
            data = root / f"s{number}"
            if number == 1:
                create = [*postgres_program("initdb"), "--username=postgres", "--auth=trust"]
            else:
                source = f"--dbname={url}?application_name=s{number}"
                create = [*postgres_program("pg_basebackup"), source, "--write-recovery-conf", "--checkpoint=fast"]
            subprocess.run([*create, f"--pgdata={data}"], check=True, cwd=root, stdout=subprocess.DEVNULL)
            flags = ["-D", str(data), "-h", "127.0.0.1", "-p", str(PORT + number - 1), "-k", str(root)]
            flags += ["--synchronous_standby_names=ANY 1 (s2, s3)", "--log_min_messages=fatal"]
            command = [quire, "bench", "exec", *delay, "--", *postgres_program("postgres"), *flags]
            stack.callback(stack.enter_context(subprocess.Popen(command, cwd=root)).send_signal, signal.SIGINT)
            wait_for(url, f"count(*) = {number - 1} FROM pg_stat_replication WHERE sync_state = 'quorum'")
        yield url


def measure(quire: str, delay_ms: int, turns: int) -> dict[str, Cell]:
    delay = ["--sync-delay-ms", str(delay_ms)]
    with tempfile.TemporaryDirectory() as root, postgres(quire, pathlib.Path(root), delay) as url:

        def bench(*command: str) -> bytes:
            flags = [*delay, "--seconds", "1", "--turns", str(turns), "--beside", url, "--json"]
            return subprocess.check_output([quire, "bench", *command, *flags], cwd=root)

        orm, one = json.loads(bench("--orm")), json.loads(bench())
        many = json.loads(bench("writers", "--workers", "16"))["cases"]["leader_many"]
        http = json.loads(bench("http", "--concurrency", "1,16,64"))["runs"]
    cells = {}
    for name, report in [("1 app writer, as an ORM commits", orm), ("1 app writer", one)]:
        cells[name] = statistics.median(rate for _, rate in report["turns"]), report["median_ratio_to_beside"]
        sent = statistics.median(turn["sent_bytes_per_commit"] for turn in report["details"])
        print(f"{name}, with {delay_ms} ms more per sync: the leader sends {sent:,.0f} bytes per commit")
    for name, mode in [("16 app writers", "off"), ("16 pipelined writers", "on")]:
        cells[name] = many[mode]["per_second"], many["to_beside"][mode]
    for run in http:
        rate = statistics.median(turn["http_per_second"] for turn in run["turns"])
        cells[f"{run['clients']} HTTP client{'s' * (run['clients'] > 1)}"] = rate, run["median_ratio_to_beside"]
    return cells


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("quire", type=os.path.abspath)
    parser.add_argument("--turns", type=int, default=5)
    arguments = parser.parse_args()
    network.isolate()
    disks = [measure(arguments.quire, delay_ms, arguments.turns) for delay_ms in (0, 1)]
    print("| commits per second (times PostgreSQL's) | this disk | 1 ms more per sync |\n|---|---|---|")
    for name in disks[0]:
        print(f"| {name} |", *(f"{disk[name][0]:,.0f} ({disk[name][1]:.2f}) |" for disk in disks))


if __name__ == "__main__":
    main()
