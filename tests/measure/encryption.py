"""Compares an encrypted archive with a plain one: the speed of uploads and of restores, in turns.

    cargo build --release -p quire-node
    /usr/bin/python3 tests/measure/encryption.py target/release/quire --mib 512

One node uploads a database to each new archive, and `quire restore` reads it back. The archives are directories, so no
network hides the cost. Half of each row can be compressed, or none of it with --random.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import pathlib
import shutil
import sqlite3
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable
from typing import Any

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"

HOST = "127.83.7.4"
ADDRESS = f"{HOST}:4001"
TIMEOUT_S = 600


def status() -> dict[str, Any]:
    """The node's status, which is empty while it doesn't respond."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(f"http://{ADDRESS}/status?key=store", timeout=5) as response:
            return dict(json.load(response))
    except OSError:
        return {}


def wait(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError
        time.sleep(0.02)


def call(quire: str, *arguments: object) -> None:
    subprocess.run([quire, *map(str, arguments), "--http-addr", ADDRESS], check=True, stdout=subprocess.DEVNULL)


def fill(quire: str, source: pathlib.Path, mib: int, is_random: bool) -> None:
    body = "randomblob(1000)" if is_random else "hex(randomblob(250)) || printf('%500s', '')"
    with contextlib.closing(sqlite3.connect(source)) as connection:
        connection.executescript(
            f"""CREATE TABLE t AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {mib * 1024})
            SELECT i, {body} AS body FROM n"""
        )
    call(quire, "db", "import", source, "--db", "app")
    source.unlink()


def measure(quire: str, work: pathlib.Path, prefix: str) -> tuple[float, float]:
    """The seconds of an upload and of a restore."""
    url, last = f"{prefix}file://{work}/archive", status()["raft"]["last_log_index"]

    def is_archived() -> bool:
        archive = status().get("archive") or {}
        # Once the log is purged, the index is reached at once, and the data follows in a snapshot.
        is_complete = archive.get("complete_until") is not None
        return archive.get("url") == url and (archive.get("index") or 0) >= last and is_complete

    os.sync()
    began = time.monotonic()
    call(quire, "config", "set", "archive", url)
    wait(is_archived)
    upload_s = time.monotonic() - began
    call(quire, "config", "unset", "archive")
    os.sync()
    began = time.monotonic()
    call(quire, "restore", "--archive", url, "--db", "app", work / "app.db")
    return upload_s, time.monotonic() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("quire")
    parser.add_argument("--mib", type=int, default=512)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--random", action="store_true")
    args = parser.parse_args()
    line = subprocess.run([args.quire, "archive-key"], check=True, capture_output=True, text=True).stdout
    os.environ["QUIRE_ARCHIVE_KEY"] = line.strip().partition("=")[2]
    with tempfile.TemporaryDirectory() as directory:
        root, uploads, restores = pathlib.Path(directory), [], []
        flags = ["--http-addr", ADDRESS, "--raft-addr", f"{HOST}:4002", "--log", "error"]
        with subprocess.Popen([args.quire, "node", "--data-dir", root / "data", *flags]) as node:
            try:
                wait(lambda: bool(status().get("ready") and status()["raft"]["state"] == "Leader"))
                fill(args.quire, root / "source.db", args.mib, args.random)
                # The first turn warms the caches, and isn't counted.
                for turn in range(args.turns + 1):
                    seconds = {}
                    for prefix in ("", "age+") if turn % 2 else ("age+", ""):
                        work = root / f"{prefix}{turn}"
                        seconds[prefix] = measure(args.quire, work, prefix)
                        shutil.rmtree(work)
                    (upload_s, restore_s), (age_upload_s, age_restore_s) = seconds[""], seconds["age+"]
                    print(f"upload {upload_s:.2f} s, encrypted {age_upload_s:.2f} s; ", end="")
                    print(f"restore {restore_s:.2f} s, encrypted {age_restore_s:.2f} s")
                    uploads.append(upload_s / age_upload_s)
                    restores.append(restore_s / age_restore_s)
            finally:
                node.kill()
    for name, ratios in ("uploads", uploads[1:]), ("restores", restores[1:]):
        print(f"{name} keep {statistics.median(ratios):.2f} of their speed ({min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    main()
