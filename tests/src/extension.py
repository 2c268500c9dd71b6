"""Debian's Python with its own SQLite, into which the extension is loaded that the first argument names.

If that argument is empty, the app is supervised instead.
"""

import ctypes
import sys

# SQLite's error log, in which the VFS logs its reasons; it has to be set before SQLite is initialised.
reasons = []
LOG = ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_int, ctypes.c_char_p)


@LOG
def log(_, code, text):
    reasons.append(text.decode(errors="replace"))


library = ctypes.CDLL("libsqlite3.so.0")
library.sqlite3_config(16, log, ctypes.c_void_p(None))

import sqlite3  # noqa: E402

if sys.argv[1]:
    loader = sqlite3.connect(":memory:")
    loader.enable_load_extension(True)
    loader.load_extension(sys.argv[1])


def connect(path, timeout):
    """Opens a database. No statement opens a transaction behind the app's back."""
    uri = f"file:{path}?vfs=quire" if sys.argv[1] else f"file:{path}"
    database = sqlite3.connect(uri, uri=True, timeout=float(timeout), isolation_level=None)
    database.execute("SELECT count(*) FROM sqlite_master").fetchone()
    return database


def commit(database):
    """What came of a COMMIT: `done`, `refused`, which is definite, or `unknown`; and why."""
    reasons.clear()
    try:
        database.execute("COMMIT")
        return "done", []
    except sqlite3.Error as error:
        logged = list(reasons)
        rollback(database)
        unknown = not logged or any("outcome of transaction" in reason for reason in logged)
        return "unknown" if unknown else "refused", [str(error), *logged]


def rollback(database):
    if database is not None and database.in_transaction:
        try:
            database.execute("ROLLBACK")
        except sqlite3.Error:
            pass
