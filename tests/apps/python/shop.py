#!/usr/bin/python3
"""The app of the operator's guides. `serve HOST` takes orders, each with an upload; `migrate` adds a column."""

import http.server
import sqlite3
import sys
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
else:
    db.execute("CREATE TABLE IF NOT EXISTS orders(id INTEGER PRIMARY KEY AUTOINCREMENT, item TEXT)")
    http.server.HTTPServer((sys.argv[2], 8000), Shop).serve_forever()
