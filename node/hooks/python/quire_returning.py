"""Runs `INSERT … RETURNING` to completion before it returns its first row.

Outside a transaction, such a statement commits after its last row, or else in `sqlite3_reset`, where a failure ends
the process. For the hook, which needs the syntax of Python 3.7, and for the package quire-sqlite.
"""

from __future__ import annotations

import functools
import re
from typing import Any

#: Quoted text, a comment, or in group 1 a reserved word that no query has. It never backtracks.
TOKEN = r"""(?isx) '[^']*'? | "[^"]*"? | `[^`]*`? | \[[^]]* | --[^\n]* | /\*.*?(?:\*/|\Z)
    | (?<![\w$:@]) (into|update|delete) (?![\w$])"""


@functools.lru_cache(maxsize=128)
def is_returning(sql: str) -> bool:
    """Whether a statement that returns rows also writes."""
    return "returning" in sql.lower() and any(token[1] for token in re.finditer(TOKEN, sql))


def prefetching(base: Any) -> Any:
    """A subclass of a driver's cursor that buffers such a statement's rows, so `execute` raises a failed commit."""
    if hasattr(base, "_quire_rows"):  # The package runs under the hook.
        return base
    execute, executemany, executescript = base.execute, base.executemany, base.executescript
    fetchone, fetchmany, fetchall, fetchnext = base.fetchone, base.fetchmany, base.fetchall, base.__next__

    def prefetch(cursor: Any) -> None:
        factory, cursor.row_factory = cursor.row_factory, None
        try:
            cursor._quire_rows = fetchall(cursor)[::-1]
        except BaseException:
            execute(cursor, "")  # Ends the statement, which may still have the write lock.
            raise
        finally:
            cursor.row_factory = factory

    def take(cursor: Any, count: int) -> list[Any]:
        """As in the driver, a count below 1 is no limit. The statement has ended by now."""
        fetchone(cursor)  # Raises if the cursor is closed, or belongs to another thread.
        buffered, factory = cursor._quire_rows, cursor.row_factory
        rows = [buffered.pop() for _ in range(count if 0 < count < len(buffered) else len(buffered))]
        return rows if factory is None else [factory(cursor, row) for row in rows]

    # A traceback keeps its frames' variables. So the fetch methods delete `self`: the driver resets a statement that
    # has failed in a converter only when its cursor is freed.
    class Cursor(base):  # type: ignore[misc]
        #: The buffered rows, last first.
        _quire_rows: list[Any] | None = None

        def execute(self, sql: str, parameters: Any = ()) -> Any:
            if self._quire_rows:
                self._quire_rows = None
            execute(self, sql, parameters)
            if self.description and is_returning(sql) and not self.connection.in_transaction:
                prefetch(self)
            return self

        def executemany(self, *args: Any) -> Any:
            self._quire_rows = None
            return executemany(self, *args)

        def executescript(self, *args: Any) -> Any:
            self._quire_rows = None
            return executescript(self, *args)

        def __next__(self) -> Any:
            try:
                return take(self, 1)[0] if self._quire_rows else fetchnext(self)
            finally:
                del self

        def fetchone(self) -> Any:
            try:
                return take(self, 1)[0] if self._quire_rows else fetchone(self)
            finally:
                del self

        def fetchmany(self, size: int | None = None) -> Any:
            size = self.arraysize if size is None else size
            try:
                return take(self, size) if self._quire_rows else fetchmany(self, size)
            finally:
                del self

        def fetchall(self) -> Any:
            try:
                return take(self, 0) if self._quire_rows else fetchall(self)
            finally:
                del self

    return Cursor
