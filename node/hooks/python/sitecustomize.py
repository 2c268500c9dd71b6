"""Loads Quire's extension into this Python's SQLite when the app first imports it.

`quire run` puts this file on Python's path. The app's own sitecustomize, which it shadows, runs as well. The file is for
Python 3.8 and later, and no failure here may reach the app.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import threading
from typing import TYPE_CHECKING

from quire_returning import is_returning, prefetch

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType

#: The position of `factory` among the arguments of `sqlite3.connect`.
FACTORY_POSITION = 5


def load_with_ctypes(extension: str) -> None:
    """For a Python that was built without `enable_load_extension`: its SQLite library still has the function."""
    import ctypes

    library = ctypes.CDLL(sys.modules["_sqlite3"].__file__)
    db, error = ctypes.c_void_p(), ctypes.c_char_p()
    library.sqlite3_open(b":memory:", ctypes.byref(db))
    library.sqlite3_enable_load_extension(db, 1)
    code = library.sqlite3_load_extension(db, os.fsencode(extension), None, ctypes.byref(error))
    library.sqlite3_close(db)
    if code:
        raise OSError((error.value or b"").decode() or f"SQLite's error {code}")


def load(module: ModuleType, connect: Callable | None = None) -> None:
    """Makes Quire's VFS the default one of a module's SQLite, as QUIRE_DEFAULT_VFS says."""
    extension = os.environ.get("QUIRE_EXTENSION")
    if not extension:
        return
    try:
        db = (connect or module.connect)(":memory:")
        if hasattr(db, "enable_load_extension"):
            db.enable_load_extension(True)
            db.load_extension(extension)
        else:
            load_with_ctypes(extension)
        db.close()
    except Exception as error:
        why = f"the module {module.__name__} of {sys.executable} can't load SQLite extensions: {error}"
        print(f"quire: {why}. It can read replicated databases but not write them.", file=sys.stderr)


def load_dbapi(module: ModuleType) -> None:
    """For `sqlite3` and its fork."""
    load(module)
    with contextlib.suppress(Exception):  # Another module may have this name.
        patch_connect(module)


def patch_connect(module: ModuleType) -> None:
    """Has connections prefetch the rows of `RETURNING` while they autocommit."""
    original, execute, cursor = module.connect, module.Cursor.execute, module.Connection.cursor

    class Cursor(module.Cursor):
        def execute(self, sql: str, parameters: object = (), /) -> Cursor:
            execute(self, sql, parameters)
            if self.description and is_returning(sql):
                prefetch(self)
            return self

    class Connection(module.Connection):
        """Opens a transaction before it writes, so it needs no slower methods."""

        def __setattr__(self, name: str, value: object) -> None:
            super().__setattr__(name, value)
            if name in ("isolation_level", "autocommit"):
                choose_class(self)

    class Autocommitting(Connection):
        def cursor(self, factory: Callable = Cursor) -> Cursor:
            return cursor(self, factory)

        def execute(self, sql: str, parameters: object = (), /) -> Cursor:
            result = execute(cursor(self, Cursor), sql, parameters)
            if result.description and is_returning(sql):
                prefetch(result)
            return result

    def choose_class(db: Connection) -> None:
        if type(db) in (Connection, Autocommitting):
            is_autocommit = db.isolation_level is None or getattr(db, "autocommit", None) is True
            db.__class__ = Autocommitting if is_autocommit else Connection

    class Connect:
        """Like the built-in function, and unlike one in Python, it doesn't become a method as a class's attribute."""

        def __call__(self, *args, **named) -> Connection:
            has_factory = len(args) > FACTORY_POSITION or "factory" in named
            db = original(*args, **named) if has_factory else original(*args, **named, factory=Connection)
            choose_class(db)
            return db

        def __reduce__(self) -> str:
            return "connect"

    # Libraries recognize the driver by these names.
    for subclass, name in (Cursor, "Cursor"), (Connection, "Connection"), (Autocommitting, "Connection"):
        subclass.__module__, subclass.__name__, subclass.__qualname__ = getattr(module, name).__module__, name, name
    connect = functools.update_wrapper(Connect(), original)
    connect.__module__ = module.__name__
    module.connect = module.dbapi2.connect = connect


def load_late(module: ModuleType) -> None:
    """Defers loading to APSW's first connection, as an app can configure its SQLite only before that opens anything."""
    original, lock, is_loaded = module.Connection, threading.Lock(), False

    def load_once() -> None:
        nonlocal is_loaded
        with lock:
            if not is_loaded:
                # The app's hooks are for its own connections.
                hooks, module.connection_hooks = module.connection_hooks, []
                load(module, original)
                module.connection_hooks, is_loaded = hooks, True

    class Connection(original):
        __doc__ = original.__doc__

        def __init__(self, *args, **named) -> None:
            if not is_loaded:
                load_once()
            super().__init__(*args, **named)

    Connection.__module__, Connection.__qualname__ = original.__module__, original.__qualname__
    module.Connection = Connection


class Finder:
    """Finds SQLite modules through the other finders, and loads the extension after they have run."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        after = {"sqlite3": load_dbapi, "pysqlite3": load_dbapi, "apsw": load_late}.get(name)
        if not after:
            return None
        others = (getattr(finder, "find_spec", None) for finder in sys.meta_path if finder is not self)
        found = (find_spec(name, path, target) for find_spec in others if find_spec)
        spec = next((spec for spec in found if spec), None)
        execute = getattr(spec and spec.loader, "exec_module", None)
        if spec and execute:

            def exec_module(module: ModuleType) -> None:
                execute(module)
                after(module)

            try:
                spec.loader.exec_module = exec_module
            except AttributeError:
                pass  # A loader of the app's own that can't be changed.
        return spec


def run_shadowed() -> None:
    """Runs the sitecustomize that Python would have found without this one."""
    here = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != here]
    this = sys.modules.pop("sitecustomize")
    try:
        import sitecustomize  # noqa: F401
    except ModuleNotFoundError as error:
        if error.name != "sitecustomize":
            raise
    finally:
        sys.modules.setdefault("sitecustomize", this)


sys.meta_path.insert(0, Finder())
run_shadowed()
