"""The test's app: an ordinary SQLite program that inserts rows, and notes each commit that succeeds."""

import os
import socket
import sqlite3
import time
import uuid
from pathlib import Path

with socket.create_server(("", 8000)), Path("/archive/acknowledged").open("a", buffering=1) as notes:
    while True:
        if Path(f"/archive/{os.environ['QUIRE_NODE_NAME']}.crash").exists():
            raise SystemExit(1)
        row = f"{os.environ['QUIRE_NODE_NAME']}/{uuid.uuid4()}"
        database = sqlite3.connect("/tmp/app.db", timeout=10, isolation_level=None)
        try:
            database.execute("CREATE TABLE IF NOT EXISTS visits(id PRIMARY KEY)")
            database.execute("INSERT INTO visits VALUES (?)", [row])
            notes.write(f"{row}\n")
        except sqlite3.OperationalError as error:
            print(error, flush=True)
        database.close()
        time.sleep(0.2)
