"""Opens SQLite databases that Quire replicates.

`connect` returns a connection of the module `sqlite3`. Its errors have Quire's reason, which SQLite keeps to its log.
"""

from __future__ import annotations

import functools
import os
import sqlite3
from typing import TYPE_CHECKING, Any, Callable, TypeVar, cast
from urllib.parse import quote, urlencode

from quire_sqlite._extension import load, newest_reason
from quire_sqlite._returning import prefetching

__all__ = ["PARAMETERS", "TIMEOUT", "Connection", "Cursor", "arguments", "connect", "load", "uri"]

#: Seconds for which a connection waits for its turn to write. A new leader is there in less.
TIMEOUT = 10.0
#: What `connect` puts into the URI. docs/reference/extension.md describes them.
PARAMETERS = ("at", "mode", "node", "page_size", "reads", "session")

#: SQLite's texts for what the extension refuses. Other errors have their reason in the text.
REFUSALS = {
    "attempt to write a readonly database",
    "database is locked",
    "database or disk is full",
    "disk I/O error",
    "unable to open database file",
}

Method = TypeVar("Method", bound=Callable[..., Any])


def connect(database: str | os.PathLike[str], **given: Any) -> Connection:
    """Opens a replicated database, and creates it if the cluster has none of that name.

    `database` is the path of the file in the node's directory, or the name alone, such as "app", for a database of the
    node that `quire node` runs for this user. `given` are arguments of `sqlite3.connect`, and the `PARAMETERS`.
    """
    load()
    return cast("Connection", sqlite3.connect(**arguments(database, **given)))


def arguments(database: str | os.PathLike[str], **given: Any) -> dict[str, Any]:
    """The arguments of `sqlite3.connect` for those of `connect`, once the extension is loaded."""
    parameters = {name: given.pop(name) for name in PARAMETERS if name in given}
    defaults = {"timeout": TIMEOUT, "factory": Connection}
    return {**defaults, **given, "database": uri(database, **parameters), "uri": True}


def uri(database: str | os.PathLike[str], **parameters: object) -> str:
    """The URI that has SQLite open a database by Quire; see `connect`."""
    query = urlencode({"vfs": "quire", **parameters}, quote_via=quote)
    path = os.fspath(database)
    if isinstance(database, str):
        if path == ":memory:" or path.startswith("file:"):
            # Databases in memory stay there, such as Django's for tests.
            return f"file:{path.removeprefix('file:')}{'&' if '?' in path else '?'}{query}"
        if "/" not in path and not path.endswith(".db"):
            path = os.path.join(_data_directory(), "db", f"{path}.db")
    return f"file://{quote(os.fsencode(os.path.join(os.getcwd(), path)))}?{query}"


def _data_directory() -> str:
    """Where `quire node` has its data, if no flag says otherwise."""
    shared = os.environ.get("XDG_DATA_HOME") or os.path.expanduser("~/.local/share")
    return os.environ.get("QUIRE_DATA_DIR") or os.path.join(shared, "quire")


def _with_reason(method: Method) -> Method:
    """The same method, whose errors have Quire's reason."""

    @functools.wraps(method)
    def call(self: Connection | Cursor, *args: Any, **kwargs: Any) -> Any:
        try:
            return method(self, *args, **kwargs)
        except sqlite3.OperationalError as error:
            _explain(error, self if isinstance(self, sqlite3.Connection) else self.connection)
            raise
        finally:
            del self  # A traceback would keep the cursor, and so its statement open.

    return cast("Method", call)


def _explain(error: sqlite3.OperationalError, connection: sqlite3.Connection) -> None:
    if str(error) in REFUSALS:
        _add(error, _reason(connection))


def _add(error: sqlite3.OperationalError, reason: str) -> None:
    """SQLite's text stays first, for callers that match it."""
    if " refused: " in reason:
        reason += "; repeat the transaction"
    if reason:
        error.args = (f"{error}: {reason}",)


def _reason(connection: sqlite3.Connection) -> str:
    try:
        cursor = sqlite3.Cursor(connection)
        cursor.row_factory = None
        row = cursor.execute("PRAGMA quire_error").fetchone()
    except sqlite3.Error:
        return ""
    reason = row[0] if row else ""
    return reason.decode() if isinstance(reason, bytes) else str(reason)


if TYPE_CHECKING:
    _Prefetching = sqlite3.Cursor
else:
    _Prefetching = prefetching(sqlite3.Cursor)


class Cursor(_Prefetching):
    """A cursor whose errors have Quire's reason."""

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        try:
            return _Prefetching.execute(self, sql, parameters)
        except sqlite3.OperationalError as error:
            _explain(error, self.connection)
            raise

    executemany = _with_reason(_Prefetching.executemany)
    executescript = _with_reason(_Prefetching.executescript)
    fetchone = _with_reason(_Prefetching.fetchone)
    fetchmany = _with_reason(_Prefetching.fetchmany)
    fetchall = _with_reason(_Prefetching.fetchall)


class Connection(sqlite3.Connection):
    """A connection whose errors have Quire's reason."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        try:
            super().__init__(*args, **kwargs)
        except sqlite3.OperationalError as error:
            if str(error) in REFUSALS:
                _add(error, newest_reason())
            raise

    def cursor(self, factory: Any = Cursor) -> Any:
        return super().cursor(factory)

    def execute(self, *args: Any) -> Any:
        return self.cursor().execute(*args)

    def executemany(self, *args: Any) -> Any:
        return self.cursor().executemany(*args)

    def executescript(self, *args: Any) -> Any:
        return self.cursor().executescript(*args)

    commit = _with_reason(sqlite3.Connection.commit)
    __exit__ = _with_reason(sqlite3.Connection.__exit__)
