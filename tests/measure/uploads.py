"""What changes cost under `quire run --files`, on three nodes with an archive, and whether 3 GB survive.

    /usr/bin/python3 tests/measure/uploads.py target/release/quire

Imports 2 GB with 100,000 small files, uploads 1 GB through --listen, kills the active machine, and restores a new node
from the archive. Needs 45 GB of disk; --scale 0.1 uses a tenth of all sizes.
"""

from __future__ import annotations

import argparse
import concurrent.futures
import contextlib
import http.client
import os
import pathlib
import re
import shutil
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Callable, Iterator

import polls

HOST, MIB = "127.83.11.1", 1 << 20
# How long any step may take, and how long a size must not change to count as settled. In seconds.
TIMEOUT, SETTLED = 1800, 20
# Stores the body of a PUT, runs that of a POST, and commits a row after either.
APP = """
import http.server, os, shutil, sqlite3, sys, threading
db, lock = sqlite3.connect("app.db", 60, isolation_level=None, check_same_thread=False), threading.Lock()
db.execute("CREATE TABLE IF NOT EXISTS t(x)")
class Handler(http.server.BaseHTTPRequestHandler):
    def do_PUT(self):
        with open(self.path[1:], "wb") as file:
            for _ in range(int(self.headers["content-length"]) >> 16): file.write(self.rfile.read(1 << 16))
        self.commit()
    def do_POST(self):
        exec(self.rfile.read(int(self.headers["content-length"])), globals())
        self.commit()
    def commit(self):
        with lock: db.execute("INSERT INTO t VALUES (1)")
        self.send_response(200); self.send_header("content-length", 0); self.end_headers()
    def log_message(*args): pass
http.server.ThreadingHTTPServer((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()
"""


def wait(condition: Callable[[], bool]) -> float:
    began = time.monotonic()
    while not condition():
        if time.monotonic() > began + TIMEOUT:
            raise TimeoutError
        time.sleep(0.2)
    return time.monotonic() - began


def size(top: pathlib.Path) -> int:
    total = 0
    for path in top.rglob("*") if top.is_dir() else [top]:
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_size if path.is_file() else 0
    return total


def settled_size(top: pathlib.Path) -> int:
    last = -1
    while last != (last := size(top)):
        time.sleep(SETTLED)
    return last


def listing(top: pathlib.Path) -> dict[pathlib.Path, tuple[int, int, int]]:
    """The mode, time and checksum of each name."""

    def describe(path: pathlib.Path) -> tuple[int, int, int]:
        checksum = 0
        if path.is_file():
            with path.open("rb") as file:
                while block := file.read(MIB):
                    checksum = zlib.crc32(block, checksum)
        return path.stat().st_mode, path.stat().st_mtime_ns, checksum

    return {path.relative_to(top): describe(path) for path in top.rglob("*")}


class Site:
    """Machines that each have a node and a `quire run`."""

    def __init__(self, stack: contextlib.ExitStack, quire: str) -> None:
        self.stack, self.quire = stack, quire
        self.root = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.nodes: dict[int, subprocess.Popen[bytes]] = {}
        self.commands: dict[int, subprocess.Popen[bytes]] = {}

    def spawn(self, n: int, *arguments: str) -> subprocess.Popen[bytes]:
        environment = os.environ | {"XDG_CACHE_HOME": str(self.root), "QUIRE_LEADER": "manual"}
        self.data(n).mkdir(parents=True, exist_ok=True)
        log = self.stack.enter_context((self.root / f"{n}.log").open("ab"))
        command = [self.quire, arguments[0], "--data-dir", f"{self.root}/{n}/node", *arguments[1:]]
        process = subprocess.Popen(command, cwd=self.data(n).parent, env=environment, stderr=log)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def data(self, n: int) -> pathlib.Path:
        return self.root / f"{n}/data"

    def start_node(self, n: int, *flags: str) -> None:
        addresses = ["--http-addr", f"{HOST}:{4100 + n}", "--raft-addr", f"{HOST}:{4200 + n}"]
        self.nodes[n] = self.spawn(n, "node", *addresses, *flags)

    def start_command(self, n: int) -> None:
        flags = ["--single", "--db", "app.db", "--files", "data"]
        addresses = ["--listen", f"{HOST}:{4300 + n}", "--app-addr", f"{HOST}:{4400 + n}"]
        self.commands[n] = self.spawn(
            n, "run", *flags, *addresses, "--", sys.executable, "-c", APP, HOST, f"{4400 + n}"
        )

    def is_active(self, n: int) -> bool:
        with contextlib.suppress(OSError), contextlib.closing(http.client.HTTPConnection(HOST, 4400 + n)) as connection:
            connection.connect()
            return True
        return False

    def are_standbys_ready(self) -> bool:
        command = [self.quire, "status", "--http-addr", f"{HOST}:4101"]
        return subprocess.run(command, capture_output=True, check=False).stdout.count(b"ready to take over") == 2

    def send(self, n: int, code: str = "", upload_mib: int = 0) -> float:
        """The seconds that a request takes."""
        with contextlib.closing(http.client.HTTPConnection(HOST, 4300 + n, timeout=TIMEOUT)) as connection:
            began = time.monotonic()
            if upload_mib:
                body = (os.urandom(MIB) for _ in range(upload_mib))
                connection.request("PUT", "/data/videos/upload", body, {"content-length": str(upload_mib * MIB)})
            else:
                connection.request("POST", "/", code)
            if connection.getresponse().status != 200:
                raise RuntimeError(code)
            return time.monotonic() - began

    def floor(self, mib: int) -> float:
        """MiB per second in commits of 256 KiB blobs through the extension."""
        command = [self.quire, "extension", "--print-path", "--dir", f"{self.root}/lib"]
        loader = sqlite3.connect(":memory:")
        loader.enable_load_extension(True)
        loader.load_extension(subprocess.check_output(command, text=True).strip())
        uri = f"file:{self.root}/1/node/db/floor.db?vfs=quire"
        with contextlib.closing(sqlite3.connect(uri, 60, uri=True, isolation_level=None)) as db:
            db.execute("CREATE TABLE IF NOT EXISTS t(x)")
            began = time.monotonic()
            for _ in range(4 * mib):
                db.execute("INSERT INTO t VALUES (?)", [os.urandom(MIB // 4)])
            return mib / (time.monotonic() - began)

    def report_memory(self) -> None:
        for kind, processes in [("nodes", self.nodes), ("commands", self.commands)]:
            texts = [pathlib.Path(f"/proc/{process.pid}/status").read_text() for process in processes.values()]
            report(
                f"peak memory of the {kind}", [int(re.findall(r"VmHWM:\s*(\d+)", it)[0]) >> 10 for it in texts], "MiB"
            )

    def cpu_seconds(self) -> list[float]:
        """The processor time of each node, and then of each command, so far."""
        processes = [*self.nodes.values(), *self.commands.values()]
        fields = [pathlib.Path(f"/proc/{process.pid}/stat").read_text().split() for process in processes]
        return [(int(it[13]) + int(it[14])) / os.sysconf("SC_CLK_TCK") for it in fields]

    @contextlib.contextmanager
    def report_cpu(self, name: str, mib: int) -> Iterator[None]:
        before = self.cpu_seconds()
        yield
        used = [round(1000 * (now - then) / mib) for now, then in zip(self.cpu_seconds(), before)]
        report(f"CPU of nodes and commands, {name}", used, "ms per MiB")

    def kill(self, n: int) -> None:
        for process in (self.commands.pop(n), self.nodes.pop(n)):
            process.kill()
            process.wait()


def report(name: str, value: float | list[int], unit: str) -> None:
    print(f"{name:42}{value if isinstance(value, list) else round(value, 3)} {unit}", flush=True)


def measure_import(site: Site, scale: float) -> None:
    for n in polls.NODES:
        token = [site.quire, "invite", "--token", "--data-dir", f"{site.root}/1/node", "--http-addr", f"{HOST}:4101"]
        join = ["--join", subprocess.check_output(token, text=True).strip()] if n > 1 else []
        site.start_node(n, "--archive", f"{site.root}/archive", *join)
        polls.wait_until_ready(f"{HOST}:{4100 + n}")
    sizes = {f"small/{n % 100}/{n}": 4000 for n in range(int(100_000 * scale))}
    sizes |= {f"large/{n}": 50 * MIB for n in range(max(2, int(32 * scale)))}
    for name, length in sizes.items():
        (site.data(1) / name).parent.mkdir(parents=True, exist_ok=True)
        (site.data(1) / name).write_bytes(os.urandom(length))
    site.start_command(1)
    report("import", sum(sizes.values()) / MIB / wait(lambda: site.is_active(1)), "MiB/s")
    for n in polls.NODES[1:]:
        site.start_command(n)
    report("filling the standbys", wait(site.are_standbys_ready), "s")
    report("settled archive", settled_size(site.root / "archive") / sum(sizes.values()), "times the data")


def measure_changes(site: Site, scale: float) -> None:
    before = size(site.root / "archive")
    site.send(1, "log = open('data/large/0', 'ab', 0)")
    for _ in range(20):
        site.send(1, "log.write(os.urandom(1 << 20))")
    report("archive of 20 appends of 1 MiB", (settled_size(site.root / "archive") - before) / MIB, "MiB")
    site.send(1, "log.close(); os.mkdir('data/videos')")
    mib, latencies = int(1024 * scale), []
    with site.report_cpu("floor", 64):
        floor = site.floor(64)
    with site.report_cpu("upload", mib), concurrent.futures.ThreadPoolExecutor() as pool:
        upload = pool.submit(site.send, 1, upload_mib=mib)
        while not concurrent.futures.wait([upload], 0.05).done:
            latencies.append(site.send(1))
    floor = (floor + site.floor(64)) / 2
    report("floor", floor, "MiB/s")
    report(f"upload of {mib} MiB", 100 * mib / upload.result() / floor, "% of the floor")
    report("p99 of other commits meanwhile", statistics.quantiles(latencies, n=100, method="inclusive")[-1], "s")
    report("the slowest of them", max(latencies), "s")
    wait(site.are_standbys_ready)
    report("rename of its directory", site.send(1, "os.rename('data/videos', 'data/films')"), "s")
    report("chmod of 50 MiB", site.send(1, "os.chmod('data/large/1', 0o600)"), "s")


def measure_recovery(site: Site) -> None:
    expected = listing(site.data(1))
    site.report_memory()
    site.kill(1)
    report("failover", wait(lambda: site.is_active(2) or site.is_active(3)), "s")
    active = 2 if site.is_active(2) else 3
    if listing(site.data(active)) != expected:
        sys.exit("the files differ after the failover")
    shutil.rmtree(site.root / "1")
    site.start_node(4, "--restore-from", f"{site.root}/archive")
    restore = wait((site.root / "4/node/db/quire.sock").exists)
    site.start_command(4)
    report("restore from the archive", restore + wait(lambda: site.is_active(4)), "s")
    if listing(site.data(4)) != expected:
        sys.exit("the files differ after the restore")
    site.report_memory()
    site.kill(4)
    site.send(active, "shutil.rmtree('data/large')")
    databases = [settled_size(site.root / f"{n}/node/db/app.files.db") for n in site.nodes]
    report("database after deleting half", max(databases) / size(site.data(active)), "times the live data")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("quire", type=os.path.abspath)
    parser.add_argument("--scale", type=float, default=1)
    arguments = parser.parse_args()
    with contextlib.ExitStack() as stack:
        site = Site(stack, arguments.quire)
        measure_import(site, arguments.scale)
        measure_changes(site, arguments.scale)
        measure_recovery(site)


if __name__ == "__main__":
    main()
