"""An app that can run once only: it reads its last number when it starts, counts on in memory, and writes each number down.

It logs each successful commit to a journal outside the database: NODE RUN N BEGAN ENDED, in nanoseconds. Over
HTTP it reports which run it is. It ends by force, or while a file says that it is broken.
Before each commit but its first, it changes files. If it is supervised, it also runs write transactions that change
nothing, and logs what they find. uploader.py has its other processes, and defects.py the ways in which it starts.
"""

import os
import signal
import socket
import sqlite3
import sys
import threading
import time
from pathlib import Path

from app_files import Files
from defects import Start
from uploader import first_commit, writers

journal, logs, seed, pipeline, node, address, ticks, load = sys.argv[1:]
is_light = load == "light"
run = f"{node}-{time.time_ns()}"
signal.signal(signal.SIGTERM, signal.SIG_IGN)
if os.path.exists("broken"):
    sys.exit(3)
start = Start(Path(journal).parent, node)


def serve():
    host, port = address.rsplit(":", 1)
    server = socket.create_server((host, int(port)))
    while True:
        client, _ = server.accept()
        with client:
            try:
                client.recv(65536)
                client.sendall((start.response_head() + run).encode())
            except OSError:
                pass


def persist(action):
    while True:
        try:
            return action()
        except sqlite3.Error as error:
            print(f"{time.time():.3f} {run}: {error}", flush=True)
            if db.in_transaction:
                db.execute("ROLLBACK")
            time.sleep(0.02)


def last():
    return db.execute("SELECT coalesce(max(n), 0) FROM history").fetchone()[0]


def write():
    began = time.time_ns()
    db.execute("BEGIN IMMEDIATE")
    # Where the outcome of the last attempt was unknown, it may be there.
    db.execute("INSERT OR IGNORE INTO history(run, n) VALUES (?, ?)", (run, n))
    db.execute("COMMIT")
    return began


def change_nothing() -> str:
    began = time.time_ns()
    db.execute("BEGIN IMMEDIATE")
    (found,) = db.execute("SELECT n FROM tick").fetchall()[0]
    db.execute("COMMIT")
    return f"{found} {began}\n"


with first_commit(Path(journal).parent, node, run, is_light):
    threading.Thread(target=serve, daemon=True).start()
    db = sqlite3.connect(f"file:app.db?pipeline={pipeline}", timeout=1, isolation_level=None, uri=True)
    log = os.open(journal, os.O_WRONLY | os.O_APPEND)
    shared_writers = writers(Path(journal).parent, node, is_light)
    files = Files(f"{logs}/{run}", seed, is_light, shared_writers)
    # A plain read: what it finds is all that it ever learns of earlier runs.
    n = persist(last) + 1
    began = persist(write)
while True:
    os.write(log, f"{node} {run} {n} {began} {time.time_ns()}\n".encode())
    if os.path.exists("broken"):
        os._exit(3)
    if ticks:
        with open(ticks, "a") as found_log:
            found_log.write(persist(change_nothing))
    time.sleep(0.5 if is_light else 0.005)
    n += 1
    files.change(n)
    began = persist(write)
