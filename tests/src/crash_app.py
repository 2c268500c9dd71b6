"""A stock app for the crash tests: Debian's Python with its own SQLite, which loads the extension.

It obeys commands from standard input, one per line, and prints the outcome of each:

  open PATH TIMEOUT   open | closed WHY      connects; TIMEOUT is the busy timeout in seconds
  write N             try N, then a verdict  one transaction with the number N
  load N              ditto, for N, N+1, ... until the next command
  hold N              held N | verdict       the transaction without its COMMIT
  commit              sent N, then a verdict the COMMIT
  sql TEXT            row A|B..., then done | failed WHY
  fork                child PID, later childdone: a child that uses the inherited connection and exits
  beget               child PID              a child that does nothing and outlives its parent
  quit                closes and ends

A verdict is `ack N S`, or `busy N S WHY` (nothing was proposed), `refused N S WHY` (it definitely isn't
committed) or `unknown N S WHY`; S is how long it took, in seconds.
"""

import os
import queue
import sys
import threading
import time

import extension
from extension import reasons, rollback, sqlite3

PARTS = 4
db = None
held = None
commands = queue.Queue()


def emit(*words):
    line = " ".join(str(word) for word in words).replace("\n", " ") + "\n"
    os.write(1, line.encode())


def read_commands():
    for line in sys.stdin:
        commands.put(line.rstrip("\n"))
    commands.put("quit")


def open_database(path, timeout):
    global db
    db = None
    reasons.clear()
    try:
        db = extension.connect(path, timeout)
        emit("open")
    except sqlite3.Error as error:
        emit("closed", error, *reasons)


def begin(n):
    global started
    started = time.monotonic()
    emit("try", n)
    reasons.clear()
    try:
        db.execute("BEGIN IMMEDIATE")
        for part in range(PARTS):
            db.execute("INSERT INTO log VALUES (?, ?, randomblob(3000))", (n, part))
        db.execute("UPDATE total SET n = n + 1")
        return True
    except sqlite3.Error as error:
        rollback(db)
        verdict("busy", n, error, *reasons)
        return False


def commit(n):
    emit("sent", n)
    outcome, why = extension.commit(db)
    verdict("ack" if outcome == "done" else outcome, n, *why)


def verdict(word, n, *why):
    emit(word, n, f"{time.monotonic() - started:.3f}", *why)


def sql(text):
    try:
        for row in db.execute(text):
            emit("row", "|".join(str(value) for value in row))
        emit("done")
    except sqlite3.Error as error:
        emit("failed", error, *reasons)


def fork():
    child = os.fork()
    if child == 0:
        # The child reads over what it inherited and closes it, as at the end of a careless worker.
        try:
            db.execute("SELECT count(*) FROM log").fetchone()
            db.close()
        except sqlite3.Error:
            pass
        os._exit(0)
    emit("child", child)
    os.waitpid(child, 0)
    emit("childdone")


def beget():
    child = os.fork()
    if child == 0:
        os.close(0)
        os.close(1)
        time.sleep(600)
        os._exit(0)
    emit("child", child)


threading.Thread(target=read_commands, daemon=True).start()
emit("ready", sqlite3.sqlite_version)
while True:
    word, _, rest = commands.get().partition(" ")
    if word == "open":
        open_database(*rest.rsplit(" ", 1))
    elif word == "write":
        if begin(int(rest)):
            commit(int(rest))
    elif word == "load":
        n = int(rest)
        while commands.empty():
            if begin(n):
                commit(n)
            else:
                time.sleep(0.05)
            n += 1
        emit("loaded", n)
    elif word == "hold":
        held = int(rest)
        if begin(held):
            emit("held", held)
    elif word == "commit":
        commit(held)
    elif word == "sql":
        sql(rest)
    elif word == "fork":
        fork()
    elif word == "beget":
        beget()
    elif word == "quit":
        if db is not None:
            db.close()
        break
