"""An app of the chaos tests: Debian's Python with its own SQLite, which loads the extension.

One request per line of standard input, as JSON, and one response per line of standard output:

  {"path": FILE, "begin": "BEGIN IMMEDIATE" | "BEGIN", "reads": LEVEL, "statements": [[SQL, VALUE...]...], "hold": MS}
  {"done": [ROWS...]} | {"refused": WHY} | {"unknown": WHY}

`hold` is how long the transaction stands open before its COMMIT. `refused` is definite. Between the lines nothing is open but the connections.
"""

import json
import os
import sys
import time

import extension
from extension import reasons, sqlite3

TIMEOUT = float(sys.argv[2])
databases = {}


def connection(path):
    directory = os.path.dirname(path)
    for old in [old for old in databases if os.path.dirname(old) != directory]:
        databases.pop(old).close()
    if path not in databases:
        databases[path] = extension.connect(path, TIMEOUT)
    return databases[path]


def run(request):
    reasons.clear()
    database = None
    try:
        database = connection(request["path"])
        database.execute("PRAGMA quire_reads = " + request["reads"]).fetchall()
        database.execute(request["begin"])
        rows = [database.execute(sql, values).fetchall() for sql, *values in request["statements"]]
        time.sleep(request["hold"] / 1000)
    except sqlite3.Error as error:
        why = "; ".join([str(error), *reasons])
        extension.rollback(database)
        return {"refused": why}
    outcome, why = extension.commit(database)
    return {outcome: rows if outcome == "done" else "COMMIT: " + "; ".join(why)}


for line in sys.stdin:
    request = json.loads(line)
    response = run(request)
    # The database has got new files, and the error says what an app has to do.
    if "open it again" in " ".join(reasons) and request["path"] in databases:
        databases.pop(request["path"]).close()
    os.write(1, (json.dumps(response) + "\n").encode())
