"""What large files cost under `quire run --files`, on three machines. Two builds take turns, each on a new cluster.

    /usr/bin/python3 tests/measure/large_files.py OLD NEW

Prints the medians of three cases: a request appends a line to a closed file of 100 MB, and to an open one of 15 MiB;
12 MiB are uploaded into a file with a preallocated size of 256 MiB, and into a growing one; the app writes a new file
of 300 MB. Takes about three minutes, and needs 5 GB of disk.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import filecmp
import http.client
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator

import polls
import uploads
from uploads import HOST, MIB, Site

MB = 1_000_000
# A case is repeated this often in a turn, or until it has taken this many seconds.
REPEATS, CASE_SECONDS = 9, 3
# Makes the app give an upload's file the size in a header first.
PREALLOCATE = """
def put(self):
    with open(self.path[1:], "wb") as file:
        file.truncate(int(self.headers["size"]))
        for _ in range(int(self.headers["content-length"]) >> 16): file.write(self.rfile.read(1 << 16))
    self.commit()
Handler.do_PUT = put
"""
# Times a commit without its response.
TIME_COMMIT = """
import pathlib, time
began = time.monotonic()
db.execute("INSERT INTO t VALUES (1)")
pathlib.Path("seconds").write_text(str(time.monotonic() - began))
"""
Samples = Iterator[tuple[str, float]]


def start(site: Site) -> None:
    for n in polls.NODES:
        token = [site.quire, "invite", "--token", "--data-dir", f"{site.root}/1/node", "--http-addr", f"{HOST}:4101"]
        site.start_node(n, *(["--join", subprocess.check_output(token, text=True).strip()] if n > 1 else []))
        polls.wait_until_ready(f"{HOST}:{4100 + n}")
    (site.data(1) / "first").touch()
    for n in polls.NODES:
        site.start_command(n)
        uploads.wait(lambda: site.is_active(1))
    uploads.wait(site.are_standbys_ready)


def repeats() -> Iterator[int]:
    deadline = time.monotonic() + CASE_SECONDS
    return (n for n in range(REPEATS) if time.monotonic() < deadline)


def check_standbys(site: Site, name: str) -> None:
    """Waits until the standbys have a file, so that their work doesn't slow the next case."""
    original, *copies = (site.data(n) / name for n in polls.NODES)

    def is_copied() -> bool:
        with contextlib.suppress(FileNotFoundError):
            return all(
                (it.stat().st_mtime_ns, it.stat().st_size) == (original.stat().st_mtime_ns, original.stat().st_size)
                and filecmp.cmp(original, it, shallow=False)
                for it in copies
            )
        return False

    uploads.wait(is_copied)


def time_read(site: Site, name: str) -> float:
    buffer, began = bytearray(128 << 10), time.monotonic()
    with (site.data(1) / name).open("rb", buffering=0) as file:
        while file.readinto(buffer):
            pass
    return time.monotonic() - began


def measure_open_log(site: Site, _: argparse.Namespace) -> Samples:
    site.send(1, f"log = open('data/open', 'ab', 0); log.write(b'an earlier line\\n' * {15 * MIB // 16})")
    check_standbys(site, "open")
    for _repeat in repeats():
        yield "plain read of the open log", time_read(site, "open")
        yield "append to the open log", site.send(1, "log.write(b'a line\\n')")
        for case, code in [("commit", ""), ("commit after that append", "log.write(b'a line\\n')")]:
            site.send(1, code + TIME_COMMIT)
            yield case, float((site.data(1).parent / "seconds").read_text())
    site.send(1, "log.close()")


def measure_append(site: Site, _: argparse.Namespace) -> Samples:
    # Equal blocks are stored once, which shortens the setup. Each is still read and hashed.
    site.send(1, f"with open('data/log', 'w') as log: log.write('an earlier line\\n' * {100 * MB // 16})")
    check_standbys(site, "log")
    for _repeat in repeats():
        yield "plain read", time_read(site, "log")
        for case, name in [("append", "log"), ("append to a small file", "first")]:
            yield case, site.send(1, f"with open('data/{name}', 'a') as log: log.write('a line\\n')")
    check_standbys(site, "log")


def measure_uploads(site: Site, arguments: argparse.Namespace) -> Samples:
    site.send(1, PREALLOCATE)
    for n in repeats():
        for name, size in [("growing", 0), ("preallocated", 256 * MIB)]:
            body = os.urandom(arguments.upload_mib * MIB)
            with contextlib.closing(http.client.HTTPConnection(HOST, 4301, timeout=uploads.TIMEOUT)) as connection:
                began = time.monotonic()
                connection.request("PUT", f"/data/{name}{n}", body, {"size": str(size)})
                if connection.getresponse().status != 200:
                    sys.exit("an upload has failed")
                yield f"{name} upload", time.monotonic() - began
            check_standbys(site, f"{name}{n}")


def measure_new_file(site: Site, arguments: argparse.Namespace) -> Samples:
    site.send(1, f"parts = [os.urandom({MB}) for _ in range({arguments.new_mb})]")
    yield "new file", site.send(1, "with open('data/new', 'wb') as file: file.writelines(parts)")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=os.path.abspath)
    parser.add_argument("new", type=os.path.abspath)
    parser.add_argument("--turns", type=int, default=3, help="the logs are measured only in the first")
    parser.add_argument("--upload-mib", type=int, default=12)
    parser.add_argument("--new-mb", type=int, default=300)
    arguments = parser.parse_args()
    samples: list[dict[str, list[float]]] = [collections.defaultdict(list) for _ in range(2)]
    for turn in range(arguments.turns):
        for build in (turn % 2, 1 - turn % 2):
            with contextlib.ExitStack() as stack:
                site = Site(stack, [arguments.old, arguments.new][build])
                start(site)
                others = [] if turn else [measure_append, measure_open_log]
                for case in [*others, measure_uploads, measure_new_file]:
                    os.sync()
                    for name, seconds in case(site, arguments):
                        samples[build][name].append(seconds)
                if build and not turn:
                    site.report_memory()
    old, new = ({name: statistics.median(values) for name, values in it.items()} for it in samples)
    rows = {f"{name}, ms": [1000 * it[name] for it in (old, new)] for name in old}
    for one, other in [("append", "plain read"), ("preallocated upload", "growing upload")]:
        rows[f"{one} / {other}"] = [it[one] / it[other] for it in (old, new)]
    rows["speed of the new file / OLD's"] = [1, old["new file"] / new["new file"]]
    print(f"{'':42}{'OLD':>10}{'NEW':>10}")
    for name, values in rows.items():
        print(f"{name:42}{values[0]:10.2f}{values[1]:10.2f}")


if __name__ == "__main__":
    main()
