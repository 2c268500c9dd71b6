#!/usr/bin/python3
"""The app of the operator's guides. `serve HOST` takes orders, each with an upload; `migrate` adds a column.

`send-mail` is a worker, and `report` a job. Both write the name of their machine into their files.
"""

import http.server
import os
import sqlite3
import sys
import time
from pathlib import Path

VERSION = "v1"

db = sqlite3.connect("app.db", timeout=60, isolation_level=None)


class Shop(http.server.BaseHTTPRequestHandler):
    """A POST orders the item that its path names. Each response has the version, and the orders with an upload."""

    def do_POST(self) -> None:
        """Stores the upload, then the row that refers to it."""
        Path("uploads", self.path[1:]).write_text(self.path[1:])
        db.execute("INSERT INTO orders(item) VALUES (?)", [self.path[1:]])
        self.do_GET()

    def do_GET(self) -> None:
        """Lists the orders."""
        items = [item for (item,) in db.execute("SELECT item FROM orders ORDER BY id")]
        self.send_response(200)
        self.end_headers()
        self.wfile.write(" ".join([VERSION, *(item for item in items if Path("uploads", item).exists())]).encode())


if sys.argv[1] == "migrate":
    db.execute(f"ALTER TABLE orders ADD COLUMN added_by_{VERSION}")
elif sys.argv[1] == "report":
    with Path("uploads/report").open("a") as report:
        print(os.environ["HOSTNAME"], file=report)
elif sys.argv[1] == "send-mail":
    db.execute("CREATE TABLE IF NOT EXISTS mailed(item TEXT)")
    while True:
        for (ordered,) in db.execute("SELECT item FROM orders EXCEPT SELECT item FROM mailed").fetchall():
            Path("uploads", f"{ordered}.mail").write_text(os.environ["HOSTNAME"])
            db.execute("INSERT INTO mailed VALUES (?)", [ordered])
        time.sleep(0.1)
else:
    db.execute("CREATE TABLE IF NOT EXISTS orders(id INTEGER PRIMARY KEY AUTOINCREMENT, item TEXT)")
    http.server.HTTPServer((sys.argv[2], 8000), Shop).serve_forever()
