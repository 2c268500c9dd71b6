"""Compares a restore at boot with `quire restore --archive`: seconds and peak memory, in turns.

    cargo build --release -p quire-node
    /usr/bin/python3 tests/measure/restore.py target/release/quire --mib 1024

The archive is a directory, and half of each row can be compressed. A boot ends when `/readyz` is 200.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import pathlib
import shutil
import sqlite3
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Iterator

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"

HOST = "127.83.7.3"
ADDRESS = f"{HOST}:4001"
TIMEOUT_S = 600


def is_ready() -> bool:
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{ADDRESS}/readyz", timeout=5):
            return True
    except OSError:
        return False


@contextlib.contextmanager
def node(quire: str, data: pathlib.Path, archive: pathlib.Path) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a node, from when it is ready."""
    flags = ["--http-addr", ADDRESS, "--raft-addr", f"{HOST}:4002", "--archive-takeover", "--log", "warn"]
    with subprocess.Popen([quire, "node", "--data-dir", data, "--archive", archive, *flags]) as process:
        try:
            deadline = time.monotonic() + TIMEOUT_S
            while not is_ready():
                if process.poll() is not None or time.monotonic() > deadline:
                    raise OSError("the node did not become ready")
                time.sleep(0.02)
            yield process
        finally:
            process.kill()


def fill(quire: str, root: pathlib.Path, mib: int) -> None:
    """Archives a database of this size."""
    source = root / "source.db"
    with contextlib.closing(sqlite3.connect(source)) as connection:
        connection.executescript(
            f"""CREATE TABLE t AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {mib * 1024})
            SELECT i, hex(randomblob(500)) AS body FROM n"""
        )
    print(f"database: {source.stat().st_size >> 20} MiB")
    with node(quire, root / "first", root / "archive"):
        subprocess.run([quire, "db", "import", source, "--db", "app", "--http-addr", ADDRESS], check=True)
        subprocess.run([quire, "verify", "--archive", "--timeout", "600", "--http-addr", ADDRESS], check=True)
    source.unlink()
    shutil.rmtree(root / "first")


def to_file(quire: str, work: pathlib.Path) -> tuple[float, int]:
    began = time.monotonic()
    source = ["--archive", str(work / "archive"), "--db", "app", "--http-addr", ADDRESS]
    command = [quire, "restore", *source, str(work / "app.db")]
    _, status, usage = os.wait4(os.posix_spawn(quire, command, os.environ), 0)
    if status != 0:
        raise OSError("the restore failed")
    return time.monotonic() - began, usage.ru_maxrss >> 10


def at_boot(quire: str, work: pathlib.Path) -> tuple[float, int]:
    began = time.monotonic()
    with node(quire, work / "data", work / "archive") as process:
        seconds = time.monotonic() - began
        status = pathlib.Path(f"/proc/{process.pid}/status").read_text()
        return seconds, int(status.split("VmHWM:")[1].split()[0]) >> 10


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("quire")
    parser.add_argument("--mib", type=int, default=1024)
    parser.add_argument("--turns", type=int, default=5)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        root, ratios = pathlib.Path(directory), []
        fill(args.quire, root, args.mib)
        for _ in range(args.turns):
            results = []
            for restore in (to_file, at_boot):
                shutil.copytree(root / "archive", root / "work" / "archive")
                os.sync()
                results.append(restore(args.quire, root / "work"))
                shutil.rmtree(root / "work")
            (file_s, file_mib), (boot_s, boot_mib) = results
            print(f"to a file {file_s:.2f} s, {file_mib} MiB; at boot {boot_s:.2f} s, {boot_mib} MiB")
            ratios.append(boot_s / file_s)
        print(f"ratio: median {statistics.median(ratios):.2f}, from {min(ratios):.2f} to {max(ratios):.2f}")


if __name__ == "__main__":
    main()
