"""The app's random operations on the directory `data`.

Each run logs JSON lines to a file of its own: first what it has found, and then each operation, before it is done.
The effect of an operation is computed in memory, never read from the disk. files.rs checks the logs.
"""

import hashlib
import json
import os
import random
import shutil
import stat

# Files, links and directories share these names, so a name changes its type.
LEAVES = ["a", "b.txt", "c d", "é", ".f", "key", "upload"]
MAX_DEPTH = 3
# Directories are deleted only above this many names, so that the tree grows.
MIN_NAMES = 60
# The file that stays open. A record never crosses a page, so each append is atomic.
EVENTS, RECORD_BYTES = "events", 64
LINK = stat.S_IFLNK | 0o777
WEIGHTS = {
    "create": 24, "overwrite": 8, "patch": 8, "replace": 10, "append": 12, "rotate": 1, "rename": 8, "delete": 8,
    "chmod": 6, "symlink": 4, "hard_link": 4, "mkdir": 10, "rename_dir": 4, "delete_dir": 4,
}


def scan(directory=""):
    """The mode and the content or target of each name."""
    found = {}
    for leaf in os.listdir(f"data/{directory}"):
        name = os.path.join(directory, leaf)
        if name == ".quire-files":
            continue
        mode = os.lstat(f"data/{name}").st_mode
        if stat.S_ISDIR(mode):
            found |= {name: (mode, b"")} | scan(name)
        elif stat.S_ISLNK(mode):
            found[name] = mode, os.readlink(f"data/{name}").encode()
        else:
            with open(f"data/{name}", "rb") as file:
                found[name] = mode, file.read()
    return found


def version(file):
    return file and f"{file[0]:o} {len(file[1])} {hashlib.sha256(file[1]).hexdigest()[:16]}"


def put(name, flags, data, mode=0, offset=0):
    file = os.open(f"data/{name}", os.O_WRONLY | flags, stat.S_IMODE(mode))
    for start in range(0, len(data), 1 << 16):
        os.pwrite(file, data[start : start + (1 << 16)], offset + start)
    os.close(file)


class Impossible(Exception):
    """There is no name for this operation."""


class Files:
    def __init__(self, log, seed):
        os.umask(0)
        self.log, self.seed = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644), seed
        self.files, self.events = {}, None
        self.n, self.kind = 0, "start"
        self.announce(scan())

    def change(self, n):
        """Does the operations that precede the commit of `n`."""
        self.n, self.random = n, random.Random(f"{self.seed} {n}")
        for self.kind in self.random.choices(list(WEIGHTS), WEIGHTS.values(), k=self.random.randrange(6)):
            try:
                getattr(self, self.kind)()
            except Impossible:
                pass
            except OSError as error:
                self.write_line(error=str(error))
                raise

    def write_line(self, **fields):
        os.write(self.log, json.dumps({"n": self.n, "kind": self.kind} | fields).encode() + b"\n")

    def announce(self, changes, partial=None):
        """`changes` has None for a deleted name. `partial` is the file that is incomplete meanwhile."""
        self.write_line(changes={name: version(file) for name, file in changes.items()}, partial=partial)
        self.files = {name: file for name, file in (self.files | changes).items() if file}

    def pick(self, names):
        if not names:
            raise Impossible
        return self.random.choice(sorted(names))

    def existing(self, *types):
        return self.pick([name for name, (mode, _) in self.files.items() if stat.S_IFMT(mode) in types and name != EVENTS])

    def unshared(self, *types):
        """A name that can be changed in place: a change through another hard link isn't replicated."""
        name = self.existing(*types)
        if self.is_dir(name) or os.lstat(f"data/{name}").st_nlink == 1:
            return name
        raise Impossible

    def is_dir(self, name):
        return name in self.files and stat.S_ISDIR(self.files[name][0])

    def target(self):
        """A name that is free, or can be replaced by a rename."""
        parents = ["", *(name for name in self.files if self.is_dir(name) and name.count("/") + 1 < MAX_DEPTH)]
        name = os.path.join(self.pick(parents), self.pick(LEAVES))
        if self.is_dir(name):
            raise Impossible
        return name

    def free(self):
        name = self.target()
        if name in self.files:
            raise Impossible
        return name

    def tree(self, top):
        return [name for name in self.files if name == top or name.startswith(f"{top}/")]

    def content(self):
        least, most = self.random.choices([(0, 0), (1, 200), (200, 30_000), (1 << 20, 4 << 20)], [5, 50, 42, 3])[0]
        return self.random.randbytes(self.random.randint(least, most))

    def file_mode(self):
        return stat.S_IFREG | self.pick([0o600, 0o640, 0o644, 0o755])

    def dir_mode(self):
        return stat.S_IFDIR | self.pick([0o700, 0o750, 0o755])

    def add(self, name, mode, data):
        self.announce({name: (mode, data)}, partial=name)
        put(name, os.O_CREAT | os.O_EXCL, data, mode)

    def move(self, old, new):
        names = self.tree(old)
        self.announce(dict.fromkeys(names) | {new + name[len(old) :]: self.files[name] for name in names})
        os.rename(f"data/{old}", f"data/{new}")

    def create(self):
        self.add(self.free(), self.file_mode(), self.content())

    def overwrite(self):
        name, data = self.unshared(stat.S_IFREG), self.content()
        self.announce({name: (self.files[name][0], data)}, partial=name)
        put(name, os.O_TRUNC, data)

    def patch(self):
        """Changes a byte, and keeps the size and the modification time."""
        name = self.unshared(stat.S_IFREG)
        (mode, data), before = self.files[name], os.stat(f"data/{name}")
        if data:
            at = self.random.randrange(len(data))
            byte = bytes([data[at] ^ 0xFF])
            self.announce({name: (mode, data[:at] + byte + data[at + 1 :])})
            put(name, 0, byte, offset=at)
            os.utime(f"data/{name}", ns=(before.st_atime_ns, before.st_mtime_ns))

    def replace(self):
        name = self.target()
        # An earlier run may have left its temporary file.
        temporary = f"{name}.{os.urandom(4).hex()}.tmp"
        self.add(temporary, self.file_mode(), self.content())
        self.kind = "rename"
        self.move(temporary, name)

    def append(self):
        if EVENTS not in self.files:
            # It is closed once, or it would count as an upload in progress.
            self.add(EVENTS, self.file_mode(), b"")
        self.events = self.events or os.open(f"data/{EVENTS}", os.O_WRONLY | os.O_APPEND)
        (mode, data), record = self.files[EVENTS], self.random.randbytes(RECORD_BYTES)
        self.announce({EVENTS: (mode, data + record)})
        os.write(self.events, record)

    def rotate(self):
        if self.events:
            self.move(EVENTS, self.target())
            os.close(self.events)
            self.events = None

    def rename(self):
        old, new = self.existing(stat.S_IFREG, stat.S_IFLNK), self.target()
        # A rename between two links of one file does nothing.
        if self.files[old] != self.files.get(new):
            self.move(old, new)

    def delete(self):
        name = self.existing(stat.S_IFREG, stat.S_IFLNK)
        self.announce({name: None})
        os.remove(f"data/{name}")

    def chmod(self):
        name = self.unshared(stat.S_IFREG, stat.S_IFDIR)
        mode = self.dir_mode() if self.is_dir(name) else self.file_mode()
        self.announce({name: (mode, self.files[name][1])})
        os.chmod(f"data/{name}", stat.S_IMODE(mode))

    def symlink(self):
        name, target = self.free(), self.pick(LEAVES)
        self.announce({name: (LINK, target.encode())})
        os.symlink(target, f"data/{name}")

    def hard_link(self):
        old, new = self.existing(stat.S_IFREG), self.free()
        self.announce({new: self.files[old]})
        os.link(f"data/{old}", f"data/{new}")

    def mkdir(self):
        name, mode = self.free(), self.dir_mode()
        self.announce({name: (mode, b"")})
        os.mkdir(f"data/{name}", stat.S_IMODE(mode))

    def rename_dir(self):
        old, new = self.existing(stat.S_IFDIR), self.free()
        if not new.startswith(f"{old}/"):
            self.move(old, new)

    def delete_dir(self):
        name = self.existing(stat.S_IFDIR)
        if len(self.files) > MIN_NAMES:
            self.announce(dict.fromkeys(self.tree(name)))
            shutil.rmtree(f"data/{name}")
