"""Books orders under a fast timer, and checks that the database has exactly those whose COMMIT succeeded.

ledger.py DB COUNT restart|interrupt   books COUNT orders, with or without SA_RESTART; prints how many others failed
"""

import itertools
import signal
import sqlite3
import sys

TIMER_INTERVAL = 0.0003


def connect(path: str) -> sqlite3.Connection:
    # Signals cut SQLite's sleeps short.
    db = sqlite3.connect(path, timeout=1000, isolation_level=None)
    # After the commit frame, SQLite then syncs and truncates the WAL, and rewrites the checksums of spilled pages.
    for pragma in "journal_mode=WAL", "synchronous=FULL", "journal_size_limit=0", "cache_size=10":
        db.execute(f"PRAGMA {pragma}")
    return db


def book(db: sqlite3.Connection, number: int) -> None:
    db.execute("BEGIN IMMEDIATE")
    db.execute("INSERT INTO orders VALUES (?)", (number,))
    if number % 100 == 0:
        db.execute("UPDATE filler SET page = randomblob(3000)")
        db.execute("UPDATE filler SET page = randomblob(3000)")
    db.execute("COMMIT")


def main(path: str, count: int, handling: str) -> None:
    db = connect(path)
    db.execute("CREATE TABLE orders(number INTEGER PRIMARY KEY)")
    db.execute("CREATE TABLE filler(page)")
    db.execute("INSERT INTO filler VALUES " + ", ".join(["(zeroblob(3000))"] * 20))
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.siginterrupt(signal.SIGALRM, handling == "interrupt")

    booked: set[int] = set()
    failed: dict[int, str] = {}
    numbers = itertools.count()
    while len(booked) < count:
        signal.setitimer(signal.ITIMER_REAL, TIMER_INTERVAL, TIMER_INTERVAL)
        try:
            while len(booked) < count:
                number = next(numbers)
                book(db, number)
                booked.add(number)
        except sqlite3.OperationalError as error:
            failed[number] = str(error)
        signal.setitimer(signal.ITIMER_REAL, 0)
        # If a signal has failed an unlock, only a new connection can take that lock again.
        db.close()
        db = connect(path)

    found = {number for (number,) in db.execute("SELECT number FROM orders")}
    assert booked <= found, f"lost: {booked - found}"
    assert found <= booked, f"failed, but committed: {[(number, failed[number]) for number in found - booked]}"
    assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    print(*set(failed.values()), sep="\n", file=sys.stderr)
    print(len(failed))


main(sys.argv[1], int(sys.argv[2]), sys.argv[3])
