"""Requests per second of a Django app with many Gunicorn workers, with pipelined commits off and on.

    cargo build --release -p quire-node -p quire-vfs
    /usr/bin/python3 -m venv target/django && target/django/bin/pip install django gunicorn
    target/django/bin/python tests/measure/workers.py target/release/quire --round-trip-ms 2

Each measurement starts a new cluster of three nodes on loopback, and `quire run` starts the app on one of them. The
view `create` inserts a row. The view `update` reads a random row and updates it, in `transaction.atomic()`. Each
client sends its next request when it has the response to the last one. The exit status is 1 if a request failed.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import dataclasses
import json
import multiprocessing
import os
import pathlib
import select
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from typing import Any

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"

HOST = "127.83.7.5"
NODES = (1, 2, 3)
# A node's port is one of these plus its id.
HTTP_PORT, RAFT_PORT, RELAY_PORT = 4100, 4200, 4300
APP_PORT = 4400
VIEWS = ("create", "update")
# In seconds.
WARM_UP, START_TIMEOUT, REQUEST_TIMEOUT, STOP_TIMEOUT = 2, 180, 60, 20

APP = """
import os
import random

import django
from django.conf import settings

ROWS = 10_000
options = {"timeout": 30, "transaction_mode": os.environ["TRANSACTION_MODE"]}
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3", "CONN_MAX_AGE": None, "OPTIONS": options}
logging = {"version": 1, "handlers": {"stderr": {"class": "logging.StreamHandler"}}, "root": {"handlers": ["stderr"]}}
settings.configure(ALLOWED_HOSTS=["*"], DATABASES={"default": database}, LOGGING=logging, ROOT_URLCONF=__name__)
django.setup()

from django.core.wsgi import get_wsgi_application
from django.db import connection, models, transaction
from django.http import HttpResponse
from django.urls import path


class Item(models.Model):
    body = models.TextField()
    count = models.IntegerField(default=0)

    class Meta:
        app_label = "shop"


def create(request):
    return HttpResponse(str(Item.objects.create(body=os.urandom(50).hex()).pk))


def update(request):
    with transaction.atomic():
        item = Item.objects.get(pk=random.randint(1, ROWS))
        item.count += 1
        item.save(update_fields=["count"])
    return HttpResponse(str(item.count))


urlpatterns = [path("create", create), path("update", update)]
application = get_wsgi_application()

if __name__ == "__main__":
    with connection.schema_editor() as editor:
        editor.create_model(Item)
    Item.objects.bulk_create(Item(body=os.urandom(50).hex()) for _ in range(ROWS))
    connection.close()
"""


@dataclasses.dataclass
class Figures:
    per_second: float
    p50_ms: float
    p99_ms: float
    errors: collections.Counter[str]

    def __str__(self) -> str:
        rate = f"{self.per_second:6.0f} requests/s, p50 {self.p50_ms:7.1f} ms, p99 {self.p99_ms:7.1f} ms"
        kinds = "".join(f"; {count} times {kind}" for kind, count in self.errors.most_common())
        return f"{rate}, {sum(self.errors.values())} errors{kinds}"


def relay(delay: float) -> None:
    """Forwards each packet between two nodes after `delay` seconds, from the address that its sender advertises."""
    receivers = {}
    for node in NODES:
        advertised = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        advertised.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
        advertised.bind((HOST, RELAY_PORT + node))
        receivers[advertised] = (HOST, RAFT_PORT + node)
    senders = {address: advertised for advertised, address in receivers.items()}
    queue: collections.deque[tuple[float, socket.socket, bytes, tuple[str, int]]] = collections.deque()
    while True:
        # Unlike poll and epoll, select has a timeout that is finer than a millisecond.
        timeout = max(0, queue[0][0] - time.monotonic()) if queue else None
        for advertised in select.select(list(receivers), [], [], timeout)[0]:
            payload, source = advertised.recvfrom(1 << 16)
            if source in senders:
                queue.append((time.monotonic() + delay, senders[source], payload, receivers[advertised]))
        while queue and queue[0][0] <= time.monotonic():
            _, sender, payload, destination = queue.popleft()
            sender.sendto(payload, destination)


def status(node: int) -> Any:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{HOST}:{HTTP_PORT + node}/status", timeout=REQUEST_TIMEOUT) as response:
        return json.load(response)["store"]


def is_leader(node: int) -> bool:
    return bool(status(node)["raft"]["state"] == "Leader")


def all_vote() -> bool:
    return all(sum(member["suffrage"] == "voter" for member in status(node)["nodes"]) == len(NODES) for node in NODES)


def request(view: str) -> str | None:
    """Returns the error, if there is one. Bypasses http.client, whose CPU time the app and the nodes would lack."""
    try:
        with socket.create_connection((HOST, APP_PORT), REQUEST_TIMEOUT) as connection:
            connection.sendall(f"POST /{view} HTTP/1.0\r\nHost: {HOST}\r\nContent-Length: 0\r\n\r\n".encode())
            response = b""
            while chunk := connection.recv(4096):
                response += chunk
    except OSError as error:
        return type(error).__name__
    code = response[9:12].decode()
    return None if code == str(HTTPStatus.OK.value) else f"HTTP {code or 'response missing'}"


def load(view: str, clients: int, seconds: float) -> Figures:
    """The rate and latencies are those of successful requests."""
    began = time.monotonic()

    def client(_: int) -> list[tuple[float, str | None]]:
        results = []
        while (start := time.monotonic()) < began + seconds:
            error = request(view)
            results.append((time.monotonic() - start, error))
        return results

    with ThreadPoolExecutor(clients) as pool:
        results = [result for part in pool.map(client, range(clients)) for result in part]
    took = time.monotonic() - began
    times = sorted(latency * 1000 for latency, error in results if not error)
    p50, p99 = (times[len(times) * percent // 100] if times else float("nan") for percent in (50, 99))
    return Figures(len(times) / took, p50, p99, collections.Counter(error for _, error in results if error))


class Deployment:
    """The nodes and the app, with their files in `root`."""

    def __init__(self, args: argparse.Namespace, root: pathlib.Path, pipeline: str) -> None:
        self.args, self.root, self.pipeline = args, root, pipeline
        self.processes: list[subprocess.Popen[bytes]] = []
        self.app_node = 2 if args.follower else 1
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("QUIRE_")}
        own = {"NO_COLOR": "1", "TRANSACTION_MODE": args.transaction_mode, "XDG_CACHE_HOME": str(root / "cache")}
        self.environment = inherited | own | {"XDG_RUNTIME_DIR": str(root)}

    def start(self) -> None:
        key = self.root / "cluster.key"
        key.touch(0o600)
        key.write_bytes(os.urandom(32))
        (self.root / "app").mkdir()
        (self.root / "app/shop.py").write_text(APP)
        subprocess.run([sys.executable, "shop.py"], cwd=self.root / "app", env=self.environment, check=True)
        for node in NODES:
            self.start_node(node)
            self.wait("a leader", lambda: is_leader(1))
        self.wait("all nodes to vote", all_vote)
        self.wait("the app", lambda: request("create") is None)
        self.wait("the workers", lambda: len(list(self.root.glob("worker-*"))) >= self.args.workers)

    def start_node(self, node: int) -> None:
        advertised = RELAY_PORT if self.args.round_trip_ms else RAFT_PORT
        flags = ["--data-dir", str(self.root / f"node{node}"), "--node-id", str(node)]
        flags += ["--cluster-key", str(self.root / "cluster.key"), "--http-addr", f"{HOST}:{HTTP_PORT + node}"]
        flags += ["--raft-addr", f"{HOST}:{RAFT_PORT + node}", "--raft-adv-addr", f"{HOST}:{advertised + node}"]
        # The workers load the CPUs as they start, which must not cause an election.
        flags += ["--heartbeat-ms", "200", "--election-timeout-ms", "3000"]
        if node != 1:
            flags += ["--join", f"{HOST}:{advertised + 1}"]
        if self.pipeline != "unset":
            flags += ["--pipeline", self.pipeline, "--leader", "manual"]
        command = ["node", *flags]
        if node == self.app_node:
            config = self.root / "gunicorn.py"
            config.write_text('def post_worker_init(worker):\n    open(f"../worker-{worker.pid}", "w").close()\n')
            gunicorn = [sys.executable, "-m", "gunicorn", "--config", str(config), "--bind", f"{HOST}:{APP_PORT}"]
            gunicorn += ["--workers", str(self.args.workers), "--timeout", str(START_TIMEOUT), "shop:application"]
            command = ["run", "--db", "db.sqlite3", *flags, "--", *gunicorn]
        with (self.root / f"node{node}.log").open("wb") as log:
            process = subprocess.Popen(
                [self.args.quire.resolve(), *command],
                cwd=self.root / "app",
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        # The app stops first, while its node has a quorum.
        self.processes.insert(0 if node == self.app_node else len(self.processes), process)

    def wait(self, what: str, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + START_TIMEOUT
        while time.monotonic() < deadline and all(process.poll() is None for process in self.processes):
            with contextlib.suppress(OSError):
                if condition():
                    return
            time.sleep(0.1)
        sys.exit(f"failed while waiting for {what}\n{self.logs()}")

    def logs(self) -> str:
        tails = {log.name: log.read_text().splitlines()[-15:] for log in sorted(self.root.glob("*.log"))}
        return "\n".join(f"{name}: {line}" for name, lines in tails.items() for line in lines)

    def stop(self) -> None:
        for process in self.processes:
            process.terminate()
            try:
                process.wait(STOP_TIMEOUT)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


@contextlib.contextmanager
def deploy(args: argparse.Namespace, pipeline: str) -> Iterator[Deployment]:
    with tempfile.TemporaryDirectory(prefix="measure-", dir=args.dir) as name:
        deployment = Deployment(args, pathlib.Path(name).resolve(), pipeline)
        try:
            deployment.start()
            yield deployment
        finally:
            deployment.stop()


def measure(args: argparse.Namespace, pipeline: str) -> dict[str, Figures]:
    figures = {}
    with deploy(args, pipeline) as deployment:
        for view in VIEWS:
            warm_up = load(view, args.clients, WARM_UP)
            figures[view] = load(view, args.clients, args.seconds)
            figures[view].errors += warm_up.errors
            print(f"{view}, pipeline {pipeline:<3}: {figures[view]}", flush=True)
            if figures[view].errors:
                print(deployment.logs(), file=sys.stderr)
        if not is_leader(1):
            sys.exit(f"the leader changed during the measurement\n{deployment.logs()}")
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("quire", type=pathlib.Path, help="the quire program")
    parser.add_argument("--round-trip-ms", type=float, default=0, help="delay added between nodes")
    parser.add_argument("--follower", action="store_true", help="run the app on a follower instead of the leader")
    parser.add_argument("--workers", type=int, default=16, help="Gunicorn's sync workers")
    parser.add_argument("--clients", type=int, default=16, help="concurrent requests")
    parser.add_argument("--seconds", type=float, default=5, help="length of each measurement")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--transaction-mode", choices=["DEFERRED", "IMMEDIATE"], default="IMMEDIATE")
    parser.add_argument(
        "--pipeline",
        nargs="+",
        choices=["off", "on", "unset"],
        default=["off", "on"],
        help="unset passes neither --pipeline nor --leader, for releases without them",
    )
    parser.add_argument("--dir", type=pathlib.Path, default=pathlib.Path(), help="where to create the data directories")
    args = parser.parse_args()
    if args.round_trip_ms:
        multiprocessing.Process(target=relay, args=(args.round_trip_ms / 2000,), daemon=True).start()
    turns = [
        {pipeline: measure(args, pipeline) for pipeline in args.pipeline[:: -1 if number % 2 else 1]}
        for number in range(args.turns)
    ]

    print(f"medians of {args.turns} turns, with {args.round_trip_ms:g} ms added to each round trip; errors in total")
    for view in VIEWS:
        for pipeline in args.pipeline:
            runs = [turn[pipeline][view] for turn in turns]
            medians = Figures(
                statistics.median(run.per_second for run in runs),
                statistics.median(run.p50_ms for run in runs),
                statistics.median(run.p99_ms for run in runs),
                sum((run.errors for run in runs), collections.Counter[str]()),
            )
            print(f"{view}, pipeline {pipeline:<3}: {medians}")
        if {"off", "on"} <= set(args.pipeline) and all(turn["off"][view].per_second for turn in turns):
            ratio = statistics.median(turn["on"][view].per_second / turn["off"][view].per_second for turn in turns)
            print(f"{view}, on to off: {ratio:.2f}")
    sys.exit(any(figures.errors for turn in turns for views in turn.values() for figures in views.values()))


if __name__ == "__main__":
    main()
