"""A site that keeps products in memory, and drops those that change, by any writer on any node.

quire run --db shop.db --changes shop -- python3 cache.py 127.0.0.1:8000
curl 127.0.0.1:8000/7
"""

from __future__ import annotations

import json
import math
import sqlite3
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Lock, Thread
from time import monotonic, sleep
from typing import Any

FOLLOW = ["quire", "changes", "--db", "shop", "--follow", "--table", "product"]
# There is a line every 10 s, also if nothing changes.
SILENCE = 15


class Cache:
    """Names of products by their ids."""

    def __init__(self) -> None:
        """Begin with none."""
        self.names: dict[int, str | None] = {}
        self.lines = 0
        self.heard = -math.inf
        self.lock = Lock()

    def get(self, product: int) -> tuple[str | None, bool]:
        """Return a name, and whether it was in memory."""
        with self.lock:
            if product in self.names and monotonic() < self.heard + SILENCE:
                return self.names[product], True
            lines = self.lines
        db = sqlite3.connect("shop.db")
        row = db.execute("SELECT name FROM product WHERE id = ?", (product,)).fetchone()
        db.close()
        name = row[0] if row else None
        with self.lock:
            # Otherwise it may have changed since it was read.
            if lines == self.lines and monotonic() < self.heard + SILENCE:
                self.names[product] = name
        return name, False

    def follow(self) -> None:
        """Drop what changes."""
        while True:
            with subprocess.Popen(FOLLOW, stdout=subprocess.PIPE) as changes:
                for line in changes.stdout or ():
                    self.hear(json.loads(line))
            with self.lock:
                self.names.clear()
                self.heard = -math.inf
            sleep(1)

    def hear(self, transaction: dict[str, Any]) -> None:
        """Drop what a transaction has changed."""
        with self.lock:
            self.lines += 1
            self.heard = monotonic()
            for event in transaction.get("events", ()):
                if event["op"] == "SCHEMA":
                    self.names.clear()
                    continue
                for side in ("before", "after"):
                    if side in event:
                        self.names.pop(event[side]["id"], None)


class Site(BaseHTTPRequestHandler):
    """Responds with a product's name."""

    def do_GET(self) -> None:
        """Report where it comes from, too."""
        name, is_cached = cache.get(int(self.path[1:]))
        self.send_response(200 if name else 404)
        self.send_header("X-Cache", "hit" if is_cached else "miss")
        self.end_headers()
        self.wfile.write((name or "").encode())


cache = Cache()
Thread(target=cache.follow, daemon=True).start()
host, port = sys.argv[1].rsplit(":", 1)
ThreadingHTTPServer((host, int(port)), Site).serve_forever()
