"""The app's other processes. Each saves files, and then commits a row for each.

    uploader.py TOP NODE worker|job     what `quire run --with` runs
    uploader.py TOP NODE cron JOB...    runs a job again and again
    uploader.py TOP NODE seed           fills the database and the directory that will be added next

The app itself forks a `child`, which clears its environment as PHP-FPM does. A *store* is a database with a directory.
TOP is the run's directory; uploads.rs and overlap.rs describe the logs in it.
"""

import contextlib
import itertools
import json
import os
import random
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from open_files import RemoteWriter, Writer, serve, socket_path

TABLE = "CREATE TABLE IF NOT EXISTS uploads(name TEXT UNIQUE, size, node, started, has_file DEFAULT 1)"
# Each job ends with a file in this directory, which no commit follows.
RECEIPTS = Path("data/uploads/receipts")
# The number of files that a store keeps. All rows stay.
KEPT_FILES = 60
LARGE_BYTES = 4 << 20
WRITER_ROLES = "worker", "cron"


def directory(store: int) -> Path:
    return Path(f"uploads{store}" if store else "data/uploads")


def content(name: str, size: int) -> bytes:
    return random.Random(name).randbytes(size)


class Process:
    def __init__(self, top: Path, node: str, role: str) -> None:
        self.top, self.node, self.role, self.started = top, node, role, time.time_ns()
        self.name = f"{node}-{role}-{self.started}"
        self.stores = int((top / f"stores{node}").read_text())
        self.connections: dict[int, sqlite3.Connection] = {}
        self.numbers = itertools.count()

    def log(self, file: str, line: str) -> None:
        with open(self.top / file, "a") as log:
            log.write(f"{line}\n")

    def acknowledge(self, name: str, store: int, size: int, began: int) -> None:
        upload = {"name": name, "role": self.role, "store": store, "size": size}
        self.log("uploads", json.dumps(upload | {"began": began, "ended": time.time_ns()}))

    def start_heartbeat(self, run: str = "") -> None:
        file = os.open(self.top / "lifetimes" / self.name, os.O_WRONLY | os.O_CREAT, 0o644)
        lifetime = {"node": int(self.node), "role": self.role, "run": run, "began": self.started}

        def beat() -> None:
            while True:
                os.pwrite(file, json.dumps(lifetime | {"ended": time.time_ns()}).encode(), 0)
                time.sleep(0.05)

        threading.Thread(target=beat, daemon=True).start()

    def execute(self, store: int, sql: str, *values: object) -> list[Any]:
        """Retries until the statement succeeds, so that must be idempotent."""
        while True:
            try:
                if store not in self.connections:
                    db = sqlite3.connect(f"uploads{store}.db", timeout=1, isolation_level=None)
                    db.execute(TABLE)
                    self.connections[store] = db
                return self.connections[store].execute(sql, values).fetchall()
            except sqlite3.Error as error:
                print(f"{time.time():.3f} {self.name}: store {store}: {error}", file=sys.stderr, flush=True)
                time.sleep(0.1)

    def upload(self, store: int) -> None:
        name, began = f"{self.name}-{next(self.numbers)}", time.time_ns()
        size = LARGE_BYTES if (self.top / f"large-{self.role}").exists() else random.randrange(1, 20_000)
        directory(store).mkdir(exist_ok=True)
        (directory(store) / name).write_bytes(content(name, size))
        insert = "INSERT OR IGNORE INTO uploads(name, size, node, started) VALUES (?, ?, ?, ?)"
        self.execute(store, insert, name, size, self.node, self.started)
        self.acknowledge(name, store, size, began)
        successors = """SELECT other.name FROM uploads own, uploads other WHERE own.name = ?
            AND other.rowid < own.rowid AND other.node != own.node AND other.started > own.started LIMIT 1"""
        for (other,) in self.execute(store, successors, name):
            self.log("violations", f"not fenced: {name} was committed after {other} of the next machine")

    def prune(self, store: int) -> None:
        oldest = "SELECT name FROM uploads WHERE has_file ORDER BY rowid DESC LIMIT 5 OFFSET ?"
        for (name,) in self.execute(store, oldest, KEPT_FILES):
            self.execute(store, "UPDATE uploads SET has_file = 0 WHERE name = ?", name)
            (directory(store) / name).unlink(missing_ok=True)

    def work(self, is_light: bool = False) -> None:
        while True:
            store = random.randrange(self.stores)
            self.upload(store)
            if self.role == "child":
                self.prune(store)
            time.sleep(random.uniform(0, 4 if is_light else 0.6))

    def survey(self) -> dict[str, object]:
        """What the app finds at its start."""
        names, damaged = [path.name for path in RECEIPTS.glob("*")], []
        for store in range(self.stores):
            for name, size, has_file in self.execute(store, "SELECT name, size, has_file FROM uploads"):
                names.append(name)
                path = directory(store) / name
                if has_file and not (path.exists() and path.read_bytes() == content(name, size)):
                    damaged.append(str(path))
        return {"began": self.started, "stores": self.stores, "names": names, "damaged": damaged}

    def job(self) -> None:
        print("began", flush=True)
        self.upload(random.randrange(self.stores))
        time.sleep(random.uniform(0, 1))
        RECEIPTS.mkdir(exist_ok=True)
        (RECEIPTS / self.name).touch()
        print(self.name, flush=True)

    def cron(self, job: list[str]) -> None:
        while True:
            began = time.time_ns()
            done = subprocess.run(job, stdout=subprocess.PIPE, text=True, check=False)
            lines = done.stdout.splitlines()
            if done.returncode == 0 and lines == ["began"]:
                self.log("violations", f"an interrupted job on node {self.node} has exited with 0, after {began}")
            elif done.returncode == 0 and lines:
                self.acknowledge(lines[-1], 0, 0, began)
            time.sleep(2)


@contextlib.contextmanager
def first_commit(top: Path, node: str, run: str, is_light: bool) -> Iterator[None]:
    """Encloses the app's start, up to the commit that proves its claim. No thread or connection may exist yet."""
    app = Process(top, node, "app")
    if not app.stores:
        yield
        return
    reader, writer = os.pipe()
    if os.fork() == 0:
        os.environ.clear()
        child = Process(top, node, "child")
        child.start_heartbeat(run)
        # It deletes files, which would disturb the survey.
        os.read(reader, 1)
        child.work(is_light)
    app.start_heartbeat(run)
    survey = app.survey()
    yield
    app.log(f"surveys/{run}", json.dumps(survey))
    os.write(writer, b"!")


def writers(top: Path, node: str, is_light: bool) -> dict[str, Writer | RemoteWriter]:
    """The processes that keep files open for the app. A run with upgrades has no stores."""
    if not Process(top, node, "app").stores:
        return {}
    others = () if is_light else WRITER_ROLES
    return {"app": Writer(), **{role: RemoteWriter(socket_path(top, node, role)) for role in others}}


def main() -> None:
    top, node, role, *job = sys.argv[1:]
    process = Process(Path(top), node, role)
    if role in WRITER_ROLES:
        serve(socket_path(Path(top), node, role))
    if role == "cron":
        process.cron(job)
    elif role == "seed":
        for _ in range(3):
            process.upload(process.stores)
    else:
        # A graceful shutdown: it works a little longer, and reports success.
        signal.signal(signal.SIGTERM, lambda *_: threading.Timer(0.5, os._exit, [0]).start())
        process.start_heartbeat()
        (process.job if role == "job" else process.work)()


if __name__ == "__main__":
    main()
