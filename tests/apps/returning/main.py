"""Abandons `INSERT … RETURNING` in several ways, with a small row and with one that the node refuses."""

import sqlite3

SQL = "INSERT INTO t VALUES (zeroblob(?)), (1) RETURNING 7 AS n"
opened, switched = sqlite3.connect("app.db", isolation_level=None), sqlite3.connect("app.db")
switched.isolation_level = None
opened.execute("CREATE TABLE IF NOT EXISTS t(a)")
reused = opened.cursor()

for name, write in {
    "unfetched": lambda size: opened.execute(SQL, [size]).description and 7,
    "fetchone": lambda size: switched.execute(SQL, [size]).fetchone()[0],
    "next": lambda size: next(reused.execute(SQL, [size]))[0],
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
print("done")
