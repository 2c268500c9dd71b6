"""What an idle cluster of three nodes downloads from its archive in a month.

    cargo build -p quire-node
    /usr/bin/python3 tests/measure/idle_downloads.py target/debug/quire --databases 1000

The store is tests/src/s3.py, which counts each response's body and 500 bytes for its headers. An idle cluster lists
all files only once per five seconds for each file, so those listings are added by calculation.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import time
from typing import Any

HOST, STORE_PORT = "127.83.7.3", 9000
MONTH = 30 * 86400
# An allowance for each file in a listing. A new database has two files.
LISTED_BYTES, SECONDS_PER_FILE = 400, 5


def call(port: int, path: str, body: object = None) -> Any:
    connection = http.client.HTTPConnection(HOST, port, timeout=60)
    connection.request("GET" if body is None else "POST", path, None if body is None else json.dumps(body))
    response = connection.getresponse()
    text = response.read().decode()
    connection.close()
    if response.status != 200:
        raise OSError(text)
    return json.loads(text or "null")


def is_archived() -> bool:
    try:
        stores = [call(4001 + 2 * n, "/status")["store"] for n in range(3)]
    except OSError:
        return False
    return all(it["archive"]["complete_until"] and it["archive"]["recorded"] >= it["fsm_index"] for it in stores)


def wait_archived() -> None:
    deadline = time.monotonic() + 300
    while not is_archived():
        if time.monotonic() > deadline:
            sys.exit("the cluster has not archived its log")
        time.sleep(1)


def measure(databases: int, settle: float, seconds: float) -> None:
    wait_archived()
    for n in range(databases):
        call(4001, f"/db/create?db=tenant-{n}", [])
        call(4001, f"/db/execute?db=tenant-{n}", ["CREATE TABLE t(x)"])
    wait_archived()
    time.sleep(settle)
    before = call(STORE_PORT, "/traffic")
    time.sleep(seconds)
    counts = {kind: count - before.get(kind, 0) for kind, count in call(STORE_PORT, "/traffic").items()}
    polled = counts.pop("bytes") * MONTH / seconds
    listed = LISTED_BYTES * MONTH / SECONDS_PER_FILE if databases else 0
    print(f"{databases} databases, {seconds:.0f} s: {counts}")
    print(f"a month: {polled / 1e6:.0f} MB measured, and {listed / 1e6:.0f} MB for listings of all files")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("quire")
    parser.add_argument("--databases", type=int, default=1000)
    parser.add_argument("--settle", type=float, default=340, help="seconds for the survey that follows the last upload")
    parser.add_argument("--seconds", type=float, default=600)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quire-idle-") as scratch, contextlib.ExitStack() as stack:
        endpoint = f"http://{HOST}:{STORE_PORT}"
        env = {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_REGION": "us-east-1"}
        env |= {"AWS_ENDPOINT_URL": endpoint, "AWS_METADATA_ENDPOINT": endpoint, "HOME": scratch}
        env["AWS_EC2_METADATA_DISABLED"] = "true"

        def start(*command: str) -> None:
            quiet = subprocess.DEVNULL
            stack.callback(stack.enter_context(subprocess.Popen(command, env=env, stdout=quiet, stderr=quiet)).kill)

        store = pathlib.Path(__file__).parent.parent / "src/s3.py"
        start(sys.executable, str(store), f"{HOST}:{STORE_PORT}", "key", "secret", "{}", "1000")
        key = pathlib.Path(scratch, "key")
        key.touch(0o600)
        key.write_bytes(os.urandom(32))
        peers = [f"{HOST}:{4002 + 2 * n}" for n in range(3)]
        for n, peer in enumerate(peers):
            flags = [f"--data-dir={scratch}/{n}", f"--node-id={n + 1}", f"--http-addr={HOST}:{4001 + 2 * n}"]
            flags += [f"--raft-addr={peer}", f"--cluster-key={key}", "--bootstrap-expect=3"]
            start(args.quire, "node", *flags, f"--join={','.join(peers)}", "--archive=s3://bucket/idle")
        measure(args.databases, args.settle, args.seconds)


if __name__ == "__main__":
    main()
