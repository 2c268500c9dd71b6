"""Abandons `INSERT … RETURNING` in several ways, with a small row and with one that the node refuses."""

import ast
import os
import sqlite3
import sys

SQL = "INSERT INTO t VALUES (zeroblob(?)), (1) RETURNING 7 AS n"
opened, switched = sqlite3.connect("app.db", isolation_level=None), sqlite3.connect("app.db")
early = switched.cursor()
switched.isolation_level = None
opened.execute("CREATE TABLE IF NOT EXISTS t(a)")
reused, default = opened.cursor(), sqlite3.connect("app.db")


class Wrapper(sqlite3.Cursor):
    """Like Django's."""

    def execute(self, sql, parameters):
        return super().execute(sql, parameters)


for name, write in {
    "unfetched": lambda size: opened.execute(SQL, [size]).description and 7,
    "fetchone": lambda size: switched.execute(SQL, [size]).fetchone()[0],
    "next": lambda size: next(reused.execute(SQL, [size]))[0],
    "factory": lambda size: switched.cursor(factory=Wrapper).execute(SQL, [size]).fetchone()[0],
    "early": lambda size: early.execute(SQL, [size]).fetchone()[0],
    "direct": lambda size: sqlite3.Cursor(opened).execute(SQL, [size]).fetchone()[0],
    "comment": lambda size: default.execute(f"WITH unused AS (SELECT 1) /* it's */ {SQL}", [size]).fetchone()[0],
}.items():
    assert write(1) == 7, name
    try:
        print(name, "returned", write(1500000))
    except sqlite3.OperationalError as error:
        assert "full" in str(error), error

# Otherwise, the cursor behaves as before.
reused.execute(SQL, [1]).row_factory = sqlite3.Row
assert (reused.fetchmany()[0]["n"], len(reused.fetchall()), reused.fetchone()) == (7, 1, None)
assert reused.execute("SELECT 8").fetchone()[0] == 8
execute, fetchone = early.execute, early.fetchone
assert [execute(SQL, [1]) and fetchone() for _ in range(3)] == [(7,)] * 3
assert execute("SELECT 8").fetchall() == [(8,)]
assert sqlite3.Cursor.fetchall(execute(SQL, [1])) == execute(SQL, [1]).fetchmany(3) == [(7,), (7,)]

# A query is read row by row, whatever words it has.
seen = []
opened.create_function("see", 1, seen.append)
opened.execute("/* update */ SELECT see(1), replace('delete', 'returning', '') AS [into] FROM t").fetchone()
assert len(seen) <= 2, seen

# An exception that the app keeps leaves no statement open, which VACUUM would notice.
kept, scratch = [], sqlite3.connect(":memory:", isolation_level=None, detect_types=sqlite3.PARSE_COLNAMES)
sqlite3.register_converter("broken", lambda value: 1 / 0)
scratch.executescript("CREATE TABLE t(a); INSERT INTO t VALUES (1), (2), (3)")
for sql in 'SELECT a AS "a [broken]" FROM t', 'UPDATE t SET a = a + 1 RETURNING a AS "a [broken]"':
    try:
        scratch.execute(sql).fetchall()
    except ZeroDivisionError as error:
        kept.append(error)
    scratch.execute("VACUUM")
assert len(kept) == 2

# The hook is loaded into old versions, too.
for hook in "sitecustomize.py", "quire_returning.py":
    with open(os.path.join(os.path.dirname(sys.modules["quire_returning"].__file__), hook), "rb") as file:
        ast.parse(file.read(), feature_version=(3, 7))
print("done")
