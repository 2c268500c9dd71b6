"""Writes files through descriptors and mappings that stay open across commits.

The app, its worker and the cron daemon each have such a `Writer`. The last is no descendant of any `quire run`. The app
decides each change (app_files.py), and sends it to the other two over a Unix socket.
"""

import contextlib
import mmap
import os
import threading
import time
from multiprocessing.connection import Client, Connection, Listener
from pathlib import Path
from typing import NamedTuple

# Longer than the interval at which files are stored in the background.
STORE_SECONDS = 0.25


class Change(NamedTuple):
    kind: str
    path: str
    offset: int = 0
    data: bytes = b""


class Writer:
    def __init__(self) -> None:
        self.descriptors: dict[tuple[str, int], int] = {}
        self.mappings: dict[str, mmap.mmap] = {}

    def descriptor(self, path: str, flags: int = 0) -> int:
        if (path, flags) not in self.descriptors:
            self.descriptors[path, flags] = os.open(path, os.O_RDWR | flags)
        return self.descriptors[path, flags]

    def mapping(self, path: str, size: int) -> mmap.mmap:
        if len(self.mappings.get(path, b"")) < size:
            self.mappings[path] = mmap.mmap(self.descriptor(path), 0)
        return self.mappings[path]

    def close(self) -> None:
        while self.mappings:
            self.mappings.popitem()[1].close()
        while self.descriptors:
            os.close(self.descriptors.popitem()[1])

    def apply(self, change: Change) -> None:
        kind, path, offset, data = change
        end = offset + len(data)
        if kind == "append":
            os.write(self.descriptor(path, os.O_APPEND), data)
        elif kind == "pwrite":
            os.pwrite(self.descriptor(path), data, offset)
        elif kind == "rewrite":
            os.ftruncate(self.descriptor(path, os.O_APPEND), offset)
            os.write(self.descriptor(path, os.O_APPEND), data)
        elif kind == "map_briefly":
            with mmap.mmap(self.descriptor(path), 0) as mapping:
                mapping[offset:end] = data
                mapping.flush()
        elif kind in ("map", "map_twice"):
            mapping = self.mapping(path, end)
            if kind == "map_twice":
                # The second write then finds its page dirty, and doesn't change the file's times.
                mapping[offset:end] = bytes(len(data))
                time.sleep(STORE_SECONDS)
            mapping[offset:end] = data
            mapping.flush()
        else:
            self.close()


def socket_path(top: Path, node: str, role: str) -> Path:
    return top / f"{role}{node}.socket"


def serve(path: Path) -> None:
    """Applies the changes of each run of the app, in the background. Its files are closed when that run ends."""
    path.unlink(missing_ok=True)
    listener = Listener(str(path))

    def accept() -> None:
        writer = Writer()
        while True:
            with listener.accept() as app, contextlib.suppress(EOFError, OSError):
                while True:
                    writer.apply(app.recv())
                    app.send(None)
            writer.close()

    threading.Thread(target=accept, daemon=True).start()


class RemoteWriter:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.connection: Connection | None = None

    def apply(self, change: Change) -> None:
        """Raises `ConnectionError` if the process isn't there. It may have made a part of the change."""
        try:
            self.connection = self.connection or Client(str(self.path))
            self.connection.send(change)
            self.connection.recv()
        except (EOFError, OSError) as error:
            self.connection = None
            raise ConnectionError from error
