"""Runs `INSERT … RETURNING` to completion before it returns its first row.

Outside a transaction, such a statement commits after its last row, or else in `sqlite3_reset`, whose error the module
`sqlite3` ignores. For the hook, which needs the syntax of Python 3.8, and for the package quire-sqlite.
"""

from __future__ import annotations

import functools
import itertools
import re
from typing import Any

#: Matches every statement that writes and returns rows. A query that matches by accident is merely read at once.
RETURNING = re.compile(r"(?is)(?!\s*select\b)(?=.*\breturning\b).*\b(?:insert|replace|update|delete)\b")


@functools.lru_cache(maxsize=128)
def is_returning(sql: str) -> bool:
    return RETURNING.match(sql) is not None


def prefetch(cursor: Any) -> None:
    """Fetches a cursor's rows, and has it return them from memory. Raises the error of the commit."""
    factory, cursor.row_factory = cursor.row_factory, None
    try:
        rows = cursor.fetchall()
    finally:
        cursor.row_factory = factory
    cursor.__class__ = _prefetched(cursor.__class__)
    cursor.quire_rows = iter(rows)


@functools.lru_cache(maxsize=128)
def _prefetched(base: Any) -> Any:
    """The class that a cursor has until its next statement. Other cursors keep the faster methods of `base`."""

    def restoring(name: str) -> Any:
        def method(self: Any, *args: Any, **named: Any) -> Any:
            del self.quire_rows
            self.__class__ = base
            return getattr(self, name)(*args, **named)

        return method

    class Cursor(base):  # type: ignore[misc]
        execute, executemany, executescript, close = map(
            restoring, ("execute", "executemany", "executescript", "close")
        )

        def __next__(self) -> Any:
            row = next(self.quire_rows)
            return row if self.row_factory is None else self.row_factory(self, row)

        def fetchone(self) -> Any:
            return next(self, None)

        def fetchmany(self, size: int | None = None) -> list[Any]:
            return list(itertools.islice(self, self.arraysize if size is None else size))

        def fetchall(self) -> list[Any]:
            return list(self)

    return Cursor
