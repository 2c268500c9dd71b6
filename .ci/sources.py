#!/usr/bin/python3
"""Lets clones share a build: gives each source the time at which this machine first had it with its present content.

Cargo compares times, and a new clone has new ones, so it would compile all again. FILE, the only argument, remembers
contents and times.
"""

import json
import os
import subprocess
import sys
import time
from hashlib import sha256
from pathlib import Path


def main(memory: Path) -> None:
    """Sets the times of all files that git knows, and of their folders, which build scripts watch."""
    known: dict[str, tuple[str, int]] = json.loads(memory.read_text()) if memory.exists() else {}
    now = time.time_ns()
    names = subprocess.run(["git", "ls-files", "-z"], check=True, capture_output=True, text=True).stdout
    files = [Path(name) for name in names.rstrip("\0").split("\0")]
    contents = {file: file.read_bytes() for file in files if file.is_file() and not file.is_symlink()}
    for file in files:
        for folder in file.parents:
            contents[folder] = contents.get(folder, b"") + bytes(file) + b"\0"
    for path, content in contents.items():
        digest = sha256(content).hexdigest()
        before, since = known.get(str(path), ("", 0))
        if digest != before:
            known[str(path)] = (digest, since := now)
        os.utime(path, ns=(since, since))
    memory.write_text(json.dumps(known))


main(Path(sys.argv[1]))
