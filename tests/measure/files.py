"""What `quire run --files` costs a commit while no file changes: two apps on the leader of three nodes take turns.

    /usr/bin/python3 tests/measure/files.py target/release/quire

Prints the commits per second without and with the flag. Needs gcc and libsqlite3-dev.
"""

from __future__ import annotations

import contextlib
import functools
import os
import pathlib
import sys
import tempfile

import compare
import supervised

SECONDS = 20


def main(quire: str) -> None:
    with tempfile.TemporaryDirectory() as root, contextlib.ExitStack() as stack:
        build = compare.Build(stack, quire, "127.83.10.1", str(supervised.build(pathlib.Path(root))))
        turns = []
        for name, flags in [("without", []), ("with", ["--files", f"{root}/files"])]:
            run = [quire, "run", "--data-dir", f"{build.root}/1", f"--single={name}", *flags, "--", build.program]
            app = build.start([*run, f"file:{build.root}/1/db/{name}.db?vfs=quire"], {"XDG_CACHE_HOME": root})
            turns.append(functools.partial(compare.rate, [app], "insert", 100))
        compare.alternate("commits", turns[0], turns[1], SECONDS)


if __name__ == "__main__":
    main(os.path.abspath(sys.argv[1]))
