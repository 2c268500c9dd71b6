"""A web app that counts POST requests in app.db, and responds with its node's number and its process id.

While a file exists in its directory, it exits at its start (`broken`), doesn't listen yet (`slow`), or responds with
status 500 (`sick`). With `cold`, it responds with 503 until a second after its first health check, and with
`unavailable` for as long as that exists. With `busy`, it serves one request at a time, and takes half a second for each.
`delay` has the seconds that its start takes.
"""

import http.server
import os
import sqlite3
import sys
import threading
import time
from pathlib import Path

node, address = sys.argv[1:]
print("web.py has started", file=sys.stderr)
if os.path.exists("broken"):
    sys.exit(3)
while os.path.exists("slow"):
    time.sleep(0.05)
if os.path.exists("delay"):
    time.sleep(float(Path("delay").read_text()))
db = sqlite3.connect("app.db", timeout=60, isolation_level=None, check_same_thread=False)
db.execute("CREATE TABLE IF NOT EXISTS requests(node)")
lock = threading.Lock()


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_: object) -> None:
        pass

    def do_GET(self) -> None:
        if os.path.exists("busy"):
            with lock:
                time.sleep(0.5)
        body = f"{node} {os.getpid()}\n".encode()
        status = 500 if os.path.exists("sick") else 503 if os.path.exists("cold") else 200
        if status == 503 and self.headers["User-Agent"] == "quire":
            threading.Timer(1, Path("cold").unlink, [True]).start()
        self.send_response(503 if os.path.exists("unavailable") else status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with lock:
            db.execute("INSERT INTO requests VALUES (?)", [node])
        self.do_GET()


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 128


host, port = address.rsplit(":", 1)
Server((host, int(port)), Handler).serve_forever()
