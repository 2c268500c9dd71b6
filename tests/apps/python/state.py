"""What tests/apps/c/state.c does, with the module sqlite3.

state.py write DB WRITER COUNT   commits COUNT transactions; prints the number of each that is acknowledged
state.py read DB                 reads twice in each transaction, until it finds a mixed state; counts by 100
"""

import atexit
import itertools
import os
import signal
import sqlite3
import sys
import time

ROWS = 50
SELECT_STATE = "SELECT min(n), max(n), count(*), (SELECT count(*) FROM log) FROM state"


def write(db: sqlite3.Connection, writer: str, count: int) -> None:
    db.execute("BEGIN IMMEDIATE")
    db.execute("CREATE TABLE IF NOT EXISTS state(id INTEGER PRIMARY KEY, n, filler)")
    db.execute("CREATE TABLE IF NOT EXISTS log(writer, n, PRIMARY KEY(writer, n))")
    rows = [(n,) for n in range(1, ROWS + 1)]
    db.executemany("INSERT OR IGNORE INTO state VALUES (?, 0, zeroblob(1500))", rows)
    db.execute("COMMIT")
    for _ in range(count):
        db.execute("BEGIN IMMEDIATE")
        db.execute("UPDATE state SET n=n+1, filler=randomblob(1500)")
        db.execute("INSERT INTO log SELECT ?1, coalesce(max(n), 0)+1 FROM log WHERE writer=?1", (writer,))
        db.execute("COMMIT")
        last = db.execute("SELECT max(n) FROM log WHERE writer=?", (writer,)).fetchone()[0]
        print(last, flush=True)


def read(db: sqlite3.Connection) -> None:
    for n in itertools.count(1):
        try:
            db.execute("BEGIN")
            one = db.execute(SELECT_STATE).fetchone()
            time.sleep(0.0005)
            two = db.execute(SELECT_STATE).fetchone()
            db.execute("COMMIT")
        except sqlite3.OperationalError:  # There are no tables yet, or no node.
            if db.in_transaction:
                db.execute("ROLLBACK")
            time.sleep(0.001)
            continue
        least, most, rows, log = one
        if one != two or least != most or least != log or rows != ROWS:
            sys.exit(f"MIXED: {one} {two}")
        if n % 100 == 0:
            print(n, flush=True)


if "SIGUSR1" in os.environ:
    signal.signal(signal.SIGUSR1, lambda *_: None)
    signal.siginterrupt(signal.SIGUSR1, os.environ["SIGUSR1"] != "restart")
    # Python removes its handlers while it ends.
    atexit.register(signal.signal, signal.SIGUSR1, signal.SIG_IGN)
try:
    # Signals cut SQLite's sleeps short.
    db = sqlite3.connect(sys.argv[2], timeout=1000 if "SIGUSR1" in os.environ else 10, isolation_level=None)
    if sys.argv[1] == "read":
        read(db)
    write(db, sys.argv[3], int(sys.argv[4]))
except sqlite3.OperationalError as error:
    # Retry if the database is locked or the node is gone.
    print(error, file=sys.stderr)
    sys.exit(75)
