"""Serves uploads at the address in its argument.

POST /NAME saves the body as a file, and then a row that names it. GET / has the content of each row's file, as JSON.
"""

import json
import sqlite3
import sys
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import TCPServer

UPLOADS = Path("data/uploads")


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        name = Path(self.path).name
        (UPLOADS / name).write_bytes(self.rfile.read(int(self.headers["Content-Length"])))
        db.execute("INSERT OR IGNORE INTO uploads VALUES (?)", (name,))
        self.respond(str(Path.cwd()))

    def do_GET(self) -> None:
        files = [UPLOADS / name for (name,) in db.execute("SELECT name FROM uploads")]
        self.respond(json.dumps({file.name: file.read_text() if file.exists() else None for file in files}))

    def respond(self, body: str) -> None:
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body.encode())))
        self.end_headers()
        self.wfile.write(body.encode())


UPLOADS.mkdir(parents=True, exist_ok=True)
db = sqlite3.connect("data/shop.db", timeout=10, isolation_level=None)
db.execute("CREATE TABLE IF NOT EXISTS uploads(name PRIMARY KEY)")
host, port = sys.argv[1].rsplit(":", 1)
TCPServer.allow_reuse_address = True
TCPServer((host, int(port)), Handler).serve_forever()
