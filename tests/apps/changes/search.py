"""A full-text index of the articles in another database, kept in step.

python3 search.py index.db               # begins with all articles, then follows their changes
sqlite3 index.db "SELECT title FROM article WHERE article MATCH 'tea'"

It stores how far it is in the transaction that has the effects. So each change counts once, whenever this ends and
begins again.
"""

from __future__ import annotations

import json
import sqlite3
import subprocess
import sys
from typing import Any

FOLLOW = ["quire", "changes", "--db", "shop", "--table", "article"]


def apply(db: sqlite3.Connection, event: dict[str, Any]) -> None:
    """Do with the index what was done with an article."""
    if event["op"] == "SCHEMA":
        # A migration may drop the table. The rows of its successor then come as inserts.
        if event["after"] is None:
            db.execute("DELETE FROM article")
        return
    if "before" in event:
        db.execute("DELETE FROM article WHERE rowid = ?", (event["before"]["id"],))
    if "after" in event:
        row = event["after"]
        db.execute("INSERT INTO article(rowid, title, body) VALUES (?, ?, ?)", (row["id"], row["title"], row["body"]))


def main(file: str) -> int:
    """Follow until the database is dropped."""
    db = sqlite3.connect(file, isolation_level=None)
    db.execute("CREATE VIRTUAL TABLE IF NOT EXISTS article USING fts5(title, body)")
    db.execute("CREATE TABLE IF NOT EXISTS position(entry INTEGER)")
    last = db.execute("SELECT entry FROM position").fetchone()
    begin = ["--follow", "--from", str(last[0])] if last else ["--snapshot"]
    with subprocess.Popen(FOLLOW + begin, stdout=subprocess.PIPE) as changes:
        for line in changes.stdout or ():
            transaction = json.loads(line)
            if not db.in_transaction:
                db.execute("BEGIN")
            for event in transaction.get("events", ()):
                apply(db, event)
            # A large transaction has several lines.
            if not transaction.get("more"):
                db.execute("DELETE FROM position")
                db.execute("INSERT INTO position VALUES (?)", (transaction["index"],))
                db.execute("COMMIT")
    return changes.returncode


sys.exit(main(sys.argv[1]))
