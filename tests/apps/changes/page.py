"""A page that shows a customer's orders, and updates itself.

quire run --db shop.db --changes shop -- python3 page.py 127.0.0.1:8000
open http://127.0.0.1:8000/?customer=ann

The page listens to this app, which reads the changes of all orders from the node,
and passes on what concerns the customer.
"""

from __future__ import annotations

import json
import os
import sqlite3
import sys
from collections.abc import Iterable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, urlsplit
from urllib.request import urlopen

NODE = os.environ.get("QUIRE_HTTP_ADDR", "127.0.0.1:4001")
CHANGES = f"http://{NODE}/db/changes?db=shop&tables=orders"
PAGE = """<!doctype html>
<title>Orders</title>
<ul></ul>
<script>
  const list = document.querySelector('ul');
  const show = async () => {
    const orders = await (await fetch('/orders' + location.search)).json();
    list.replaceChildren(...orders.map((item) => Object.assign(document.createElement('li'), { textContent: item })));
  };
  const changes = new EventSource('/changes' + location.search);
  changes.onopen = changes.onmessage = show;
</script>
"""


def orders(customer: str) -> list[str]:
    """Return what a customer has ordered."""
    db = sqlite3.connect("shop.db")
    rows = db.execute("SELECT item FROM orders WHERE customer = ? ORDER BY id", (customer,)).fetchall()
    db.close()
    return [item for (item,) in rows]


def messages(transactions: Iterable[bytes], customer: str) -> Iterator[str]:
    """Yield the browser's event for each transaction."""
    for line in transactions:
        events = json.loads(line).get("events", ())
        is_concerned = any(concerns(event, customer) for event in events)
        # A comment finds out whether the browser is still there.
        yield "data: changed\n\n" if is_concerned else ":\n\n"


def concerns(event: dict[str, Any], customer: str) -> bool:
    """Whether a row is or was an order of a customer."""
    sides = (event.get("before"), event.get("after"))
    return any(isinstance(row, dict) and row["customer"] == customer for row in sides)


class Site(BaseHTTPRequestHandler):
    """Serves the page, its data and its changes."""

    def do_GET(self) -> None:
        """Stream events for as long as the browser listens."""
        url = urlsplit(self.path)
        # A real site takes it from the session.
        customer = parse_qs(url.query).get("customer", [""])[0]
        if url.path == "/changes":
            with urlopen(CHANGES, timeout=30) as transactions:
                # At this, the page reads all orders. Those that come later are among the changes.
                self.begin("text/event-stream")
                for message in messages(transactions, customer):
                    self.wfile.write(message.encode())
        elif url.path == "/orders":
            self.begin("application/json")
            self.wfile.write(json.dumps(orders(customer)).encode())
        else:
            self.begin("text/html")
            self.wfile.write(PAGE.encode())

    def begin(self, kind: str) -> None:
        """Send the headers."""
        self.send_response(200)
        self.send_header("Content-Type", kind)
        self.end_headers()


host, port = sys.argv[1].rsplit(":", 1)
ThreadingHTTPServer((host, int(port)), Site).serve_forever()
