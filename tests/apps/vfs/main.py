"""An app with a VFS of layers.c: main.py LIBRARY FUNCTION above|below. It leaves the numbers 1 to 6 in `app.db`."""

import ctypes
import importlib
import sys
from pathlib import Path

library, function, position = ctypes.CDLL(sys.argv[1]), sys.argv[2], sys.argv[3]
# Importing the module loads the extension.
if position == "above":
    importlib.import_module("sqlite3")
library[function]()
sqlite3 = importlib.import_module("sqlite3")

first = sqlite3.connect("app.db", timeout=60, isolation_level=None)
assert Path("app.db").stat().st_size == 0, "the database is created at its first use"
assert first.execute("SELECT datetime('now')").fetchone() != (None,)
first.execute("CREATE TABLE t(n, filler)")
first.execute("PRAGMA mmap_size = 1000000")

# All are opened before any of them opens its WAL.
others = [
    sqlite3.connect(f"file:app.db?pipeline={pipeline}", uri=True, timeout=60, isolation_level=None)
    for pipeline in ("on", "off")
]
for n, db in enumerate([*others, first] * 2, start=1):
    db.execute("INSERT INTO t VALUES (?, randomblob(20000))", (n,))
    assert first.execute("SELECT count(*) FROM t").fetchone() == (n,)
    assert db.execute("PRAGMA integrity_check").fetchone() == ("ok",)

index = first.execute("PRAGMA quire_index").fetchone()[0]
past = sqlite3.connect(f"file:app.db?at={index}", uri=True)
past.execute("PRAGMA mmap_size = 1000000")
assert past.execute("SELECT count(*), sum(length(filler)) FROM t").fetchone() == (6, 120000)

plain = sqlite3.connect("plain.db")
plain.executescript("CREATE TABLE t(n); PRAGMA journal_mode = WAL; INSERT INTO t VALUES (1)")
for db in (first, *others, past, plain):
    db.close()
assert library.count_open_tables() == 0
assert function == "borrower" or library.count_wal_writes() > 6
