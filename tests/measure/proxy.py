"""The memory of `quire run --listen` with many idle event streams, its processor time per request, and the
rate of an app that logs each request.

    /usr/bin/python3 tests/measure/proxy.py streams target/release/quire --count 10000
    /usr/bin/python3 tests/measure/proxy.py requests OLD_QUIRE NEW_QUIRE
    /usr/bin/python3 tests/measure/proxy.py logging OLD_QUIRE NEW_QUIRE

10,000 streams need a hard limit of 23,000 open files (`ulimit -Hn`). `streams` fails if one is refused or gets no
event, or if the proxy takes 300 MiB. The others need `ab`, from apache2-utils, and let the programs take turns.
`logging` sends its requests directly to the app, whose output goes to a file, and fails if the last program has less
than 0.95 of the rate of the first.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import pathlib
import resource
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"

HOST, PORT = "127.83.7.9", 4000
MAX_MIB, TURNS = 300, 7
LOGGING_TURNS, MIN_LOGGING_RATIO = 21, 0.95
LOG_LINE = b'127.0.0.1 - - [01/May/2026:09:14:03 +0000] "GET /logged HTTP/1.1" 200 500 "-" "ApacheBench/2.3"\n'
RESPONSE = (
    b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nVary: Origin\r\nX-Frame-Options: SAMEORIGIN\r\n"
    b"Connection: keep-alive\r\nContent-Length: 500\r\n\r\n" + bytes(500)
)


async def serve(port: int) -> None:
    streams = []

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(EOFError, OSError):
            while True:
                path = (await reader.readuntil(b"\r\n\r\n")).split()[1]
                if path == b"/events":
                    streams.append(writer)
                    writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n")
                    continue
                if path == b"/logged":
                    os.write(sys.stdout.fileno(), LOG_LINE)
                for stream in streams if path == b"/broadcast" else []:
                    stream.write(b"data: 1\n\n")
                writer.write(RESPONSE)

    await (await asyncio.start_server(handle, HOST, port)).serve_forever()


def get(port: int, path: str) -> socket.socket:
    connection = socket.create_connection((HOST, port), 60)
    connection.sendall(f"GET {path} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
    if not (response := connection.recv(4096)).startswith(b"HTTP/1.1 200"):
        raise OSError(f"{path}: {response!r}")
    return connection


@contextlib.contextmanager
def proxy(quire: str, port: int, flags: list[str]) -> Iterator[pathlib.Path]:
    """Runs the app behind a proxy at this port, and yields the proxy's directory in /proc."""
    with tempfile.TemporaryDirectory(prefix="quire-proxy-") as scratch:
        pathlib.Path(scratch, "data").mkdir()
        command = [str(pathlib.Path(quire).resolve()), "run", "--quiet", "--single=web", "--data-dir=node", *flags]
        names = ["listen", "app-addr", "http-addr", "raft-addr"]
        command += [f"--{name}={HOST}:{port + n}" for n, name in enumerate(names)]
        command += ["--", sys.executable, str(pathlib.Path(__file__).resolve()), "app", str(port + 1)]
        with (
            pathlib.Path(scratch, "output").open("wb") as output,
            subprocess.Popen(command, cwd=scratch, stdin=subprocess.DEVNULL, stdout=output) as process,
        ):
            try:
                while process.poll() is None:
                    with contextlib.suppress(ConnectionRefusedError), get(port, "/"):
                        break
                    time.sleep(0.2)
                yield pathlib.Path(f"/proc/{process.pid}")
            finally:
                process.terminate()


def peak_mib(process: pathlib.Path) -> float:
    return int((process / "status").read_text().split("VmHWM:")[1].split()[0]) / 1024


def processor_ns(process: pathlib.Path) -> int:
    """The time of the main thread, which runs the proxy."""
    return int((process / "schedstat").read_text().split()[0])


def measure_streams(quire: str, count: int) -> None:
    flags = ["--client-address=headers", "--files=data", "--health=/"]
    with contextlib.ExitStack() as stack, proxy(quire, PORT, flags) as process:
        before = peak_mib(process)
        streams = [stack.enter_context(get(PORT, "/events")) for _ in range(count)]
        time.sleep(10)
        get(PORT, "/broadcast").close()
        alive = sum(b"data: 1" in stream.recv(100) for stream in streams)
        peak = peak_mib(process)
        print(f"{alive} of {count} streams work: {peak:.0f} MiB, {(peak - before) * 1024 / count:.1f} KiB each")
        if alive < count or peak >= MAX_MIB:
            sys.exit(1)


def measure_requests(programs: list[str], count: int) -> None:
    for flags in ([], ["--files=data"], ["--client-address=headers"], ["--client-address=headers", "--files=data"]):
        with contextlib.ExitStack() as stack:
            processes = [stack.enter_context(proxy(quire, PORT + 10 * n, flags)) for n, quire in enumerate(programs)]
            times: list[list[float]] = [[] for _ in programs]
            for n, process in list(enumerate(processes)) * TURNS:
                before = processor_ns(process)
                load = ["ab", "-k", "-c8", f"-n{count}", f"http://{HOST}:{PORT + 10 * n}/"]
                subprocess.run(load, check=True, capture_output=True)
                times[n].append((processor_ns(process) - before) / 1000 / count)
            print(*(f"{statistics.median(it):6.1f}" for it in times), "microseconds per request", *flags, flush=True)


def measure_logging(programs: list[str], count: int) -> None:
    with contextlib.ExitStack() as stack:
        for n, quire in enumerate(programs):
            stack.enter_context(proxy(quire, PORT + 10 * n, []))
        rates: list[list[float]] = [[] for _ in programs]
        for n in list(range(len(programs))) * LOGGING_TURNS:
            began = time.perf_counter()
            load = ["ab", "-k", "-c8", f"-n{count}", f"http://{HOST}:{PORT + 10 * n + 1}/logged"]
            subprocess.run(load, check=True, capture_output=True)
            rates[n].append(count / (time.perf_counter() - began))
    ratio = statistics.median(new / old for old, new in zip(rates[0], rates[-1]))
    print(*(f"{statistics.median(it):8.0f}" for it in rates), f"requests per second; median ratio {ratio:.2f}")
    if ratio < MIN_LOGGING_RATIO:
        sys.exit(1)


def main() -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    if sys.argv[1:2] == ["app"]:
        asyncio.run(serve(int(sys.argv[2])))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["streams", "requests", "logging"])
    parser.add_argument("quire", nargs="+")
    parser.add_argument("--count", type=int, default=10_000, help="streams, or requests in each turn")
    args = parser.parse_args()
    if args.what == "requests":
        measure_requests(args.quire, args.count)
    elif args.what == "logging":
        measure_logging(args.quire, args.count)
    else:
        for quire in args.quire:
            measure_streams(quire, args.count)


if __name__ == "__main__":
    main()
