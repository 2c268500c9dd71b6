"""Checks that pragmas have the effect that they have in plain SQLite. Takes a database, and the name of a check."""

import os
import shutil
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

URI, CHECK = sys.argv[1:]
FILE = Path(URI.removeprefix("file:").partition("?")[0]).resolve()


def connect() -> sqlite3.Connection:
    return sqlite3.connect(URI, uri=True, isolation_level=None, timeout=30)


def one(db: sqlite3.Connection, sql: str) -> object:
    return db.execute(sql).fetchone()[0]


def rows_in_a_copy() -> object:
    """Only a copy of the database file is opened: closing the file itself would drop this process's locks."""
    shutil.rmtree("copy", ignore_errors=True)
    Path("copy").mkdir()
    subprocess.run(["cp", FILE, "copy/plain"], check=True)
    with closing(sqlite3.connect("copy/plain")) as copy:
        assert one(copy, "PRAGMA integrity_check") == "ok"
        return one(copy, "SELECT count(*) FROM t")


def checkpoints() -> None:
    """Every mode brings each commit into the file, also right after a commit that passes SQLite's own threshold."""
    db = connect()
    db.execute("CREATE TABLE t(a)")
    count = 0
    for automatic in 1000, 0:
        db.execute(f"PRAGMA wal_autocheckpoint = {automatic}")
        for size in 10, 5_000_000:
            for mode in "", "(PASSIVE)", "(FULL)", "(RESTART)", "(TRUNCATE)":
                db.execute("UPDATE t SET a = NULL")
                db.execute("INSERT INTO t VALUES (randomblob(?))", [size])
                count += 1
                busy, frames, copied = db.execute(f"PRAGMA wal_checkpoint{mode}").fetchone()
                assert (busy, copied) == (0, frames), (automatic, size, mode, busy, frames, copied)
                assert rows_in_a_copy() == count, (automatic, size, mode)
            assert frames == 0
            assert "pipeline=on" in URI or FILE.with_suffix(".db-wal").stat().st_size == 0


def blocked_checkpoint() -> None:
    """A reader of an older snapshot makes a checkpoint report that it is incomplete, within the busy timeout."""
    db, reader = connect(), connect()
    db.executescript("CREATE TABLE t(a); INSERT INTO t VALUES (1); PRAGMA busy_timeout = 200")
    reader.execute("BEGIN")
    assert one(reader, "SELECT count(*) FROM t") == 1
    db.execute("INSERT INTO t VALUES (2)")
    busy, frames, copied = db.execute("PRAGMA wal_checkpoint").fetchone()
    assert busy or copied < frames
    assert one(db, "PRAGMA wal_checkpoint(TRUNCATE)") == 1
    assert one(reader, "SELECT count(*) FROM t") == 1
    db.executescript("INSERT INTO t VALUES (3); PRAGMA wal_checkpoint")
    reader.execute("COMMIT")
    db.execute("INSERT INTO t VALUES (4)")
    db.execute("PRAGMA busy_timeout = 30000")
    assert db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone() == (0, 0, 0)
    assert rows_in_a_copy() == 4


def steady_writer() -> None:
    """The file gets a page that every commit changes, although the commits never pause."""
    db = connect()
    db.executescript("CREATE TABLE t(a); PRAGMA wal_checkpoint")
    # Less than the interval at which the node checkpoints every database anyway.
    deadline, version = time.monotonic() + 45, 0
    with FILE.open("rb", buffering=0) as file:
        while os.pread(file.fileno(), 4, 60) == bytes(4):
            assert time.monotonic() < deadline
            version += 1
            db.execute(f"PRAGMA user_version = {version}")
        db.close()


def creation() -> None:
    """The page size and auto_vacuum take effect until the first write, and not after it."""
    db = connect()
    db.executescript("PRAGMA synchronous = NORMAL; PRAGMA cache_size = 100; PRAGMA journal_mode = OFF")
    assert one(db, "PRAGMA journal_mode") == "wal"
    assert one(db, "PRAGMA mmap_size = 1000000") == 1000000
    db.executescript("PRAGMA page_size = 8192; PRAGMA auto_vacuum = INCREMENTAL")
    assert (one(db, "PRAGMA page_size"), one(db, "PRAGMA auto_vacuum")) == (8192, 2)
    assert one(db, "PRAGMA schema_version") == 0
    db.executescript("CREATE TABLE t(a); INSERT INTO t VALUES (zeroblob(500000)); DELETE FROM t")
    db.executescript("PRAGMA incremental_vacuum; PRAGMA page_size = 1024; PRAGMA auto_vacuum = NONE")
    other = connect()
    found = [one(other, f"PRAGMA {name}") for name in ("page_size", "auto_vacuum", "page_count", "integrity_check")]
    assert found == [8192, 2, 3, "ok"], found


{check.__name__: check for check in (checkpoints, blocked_checkpoint, steady_writer, creation)}[CHECK]()
print("done")
