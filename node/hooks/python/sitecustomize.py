"""Loads Quire's extension into this Python's SQLite when the app first imports it.

`quire run` puts this file on Python's path. The app's own sitecustomize, which it shadows, runs as well. The file is for
Python 3.7 and later, and no failure here may reach the app.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import threading
from typing import TYPE_CHECKING

from quire_returning import prefetching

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
        patch_classes(module)


def patch_classes(module: ModuleType) -> None:
    """Replaces the module's classes, so that every cursor prefetches `RETURNING`, also one of an app's own subclass."""
    original, native_cursor, Cursor = module.connect, module.Connection.cursor, prefetching(module.Cursor)
    # Before Python 3.11, and in the fork, `execute` and its like call a subclass's `cursor`.
    calls_cursor = sys.version_info < (3, 11) or module.__name__ != "sqlite3"

    class Connection(module.Connection):
        __slots__ = ()

        def cursor(self, factory: Callable = Cursor) -> Cursor:
            return native_cursor(self, factory)

        def execute(self, sql: str, parameters: object = ()) -> Cursor:
            return (self.cursor() if calls_cursor else native_cursor(self, Cursor)).execute(sql, parameters)

        def executemany(self, *args) -> Cursor:
            return (self.cursor() if calls_cursor else native_cursor(self, Cursor)).executemany(*args)

        def executescript(self, *args) -> Cursor:
            return (self.cursor() if calls_cursor else native_cursor(self, Cursor)).executescript(*args)

    class Connect:
        """Like the built-in function, and unlike one in Python, it doesn't become a method as a class's attribute."""

        def __call__(self, *args, **named) -> Connection:
            if len(args) <= FACTORY_POSITION:
                named.setdefault("factory", Connection)
            return original(*args, **named)

        def __reduce__(self) -> str:
            return "connect"

    connect = functools.update_wrapper(Connect(), original)
    for name, value in ("Cursor", Cursor), ("Connection", Connection), ("connect", connect):
        setattr(module.dbapi2, name, value)
        # Libraries recognize the driver by these names.
        value.__module__ = module.__name__ if value is connect else getattr(module, name).__module__
        value.__qualname__ = name
        setattr(module, name, value)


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
