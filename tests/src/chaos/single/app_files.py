"""The app's random operations on the directory `data`.

Each run logs JSON lines to a file of its own: first what it has found, and then each operation, before it is done.
The effect of an operation is computed in memory, never read from the disk. files.rs checks the logs.
"""

import collections
import hashlib
import json
import os
import random
import shutil
import stat
import threading
import time

from open_files import Change, RemoteWriter, Writer

# Files, links and directories share these names, so a name changes its type.
LEAVES = ["a", "b.txt", "c d", "é", ".f", "key", "x.log", "y.lock", "node_modules"]
MAX_DEPTH = 3
# Directories are deleted only above this many names, so that the tree grows.
MIN_NAMES = 60
# The file that stays open. A record never crosses a page, so each append is atomic.
EVENTS, RECORD_BYTES = "events", 64
# The file that is written over several commits, the one that exceeds 100 MiB, and the directory of `Files.compact`.
UPLOAD, HUGE, STORE = "upload", "huge", "store"
# The files that several processes keep open, and the sizes at which storing changes its method.
SHARED = "shared0", "shared1", "shared2"
THRESHOLDS = 32 << 10, 256 << 10, 1 << 20, 16 << 20
SHARED_CHANGES = {"append": 6, "pwrite": 4, "rewrite": 4, "map": 6, "map_briefly": 4, "map_twice": 0.5, "close": 1}
RESERVED = EVENTS, UPLOAD, HUGE, *SHARED
# A modification time before this one was set by the app. Others can't be predicted.
MAX_SET_TIME_NS = 10**18
LINK = stat.S_IFLNK | 0o777
WEIGHTS = {
    "create": 24, "overwrite": 8, "patch": 8, "replace": 10, "append": 12, "rotate": 1, "rename": 8, "delete": 8,
    "chmod": 6, "symlink": 4, "hard_link": 4, "mkdir": 10, "rename_dir": 4, "delete_dir": 4, "touch": 6, "chown": 6,
    "upload": 6, "huge": 0.3, "shared": 30,
}
File = collections.namedtuple("File", "mode data owner time", defaults=[os.geteuid(), None])


def scan(directory=""):
    """The file of each name."""
    found = {}
    for leaf in os.listdir(f"data/{directory}"):
        name = os.path.join(directory, leaf)
        if name in (STORE, "uploads"):
            continue
        it = os.lstat(f"data/{name}")
        if stat.S_ISDIR(it.st_mode):
            found |= {name: File(it.st_mode, b"", it.st_uid)} | scan(name)
        elif stat.S_ISLNK(it.st_mode):
            found[name] = File(it.st_mode, os.readlink(f"data/{name}").encode(), it.st_uid)
        else:
            with open(f"data/{name}", "rb") as file:
                set_time = it.st_mtime_ns if it.st_mtime_ns < MAX_SET_TIME_NS else None
                found[name] = File(it.st_mode, file.read(), it.st_uid, set_time)
    return found


def version(file):
    return file and f"{file.mode:o} {len(file.data)} {hashlib.sha256(file.data).hexdigest()[:16]} {file.owner} {file.time}"


def manifest():
    try:
        with open(f"data/{STORE}/MANIFEST") as file:
            return file.read().split()
    except FileNotFoundError:
        return []


def put(name, flags, data, mode=0, offset=0):
    file = os.open(f"data/{name}", os.O_WRONLY | flags, stat.S_IMODE(mode))
    for start in range(0, len(data), 1 << 16):
        os.pwrite(file, data[start : start + (1 << 16)], offset + start)
    os.close(file)


class Impossible(Exception):
    """There is no name for this operation."""


class Files:
    def __init__(self, log, seed, is_light, writers: dict[str, Writer | RemoteWriter]):
        """With `is_light`, only an upload gets large, and compactions are slow. `writers` change the files of `SHARED`."""
        os.umask(0)
        self.is_light, self.writers = is_light, writers
        self.shared_changed_at: dict[str, int] = {}
        self.log, self.seed = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644), seed
        self.files, self.events, self.uploading, self.compactor = {}, None, None, None
        self.n, self.kind = 0, "start"
        self.announce(scan())
        for name in manifest():
            if not os.path.exists(f"data/{STORE}/{name}") or os.path.getsize(f"data/{STORE}/{name}") == 0:
                self.write_line(error=f"the manifest names {name}, which is missing or empty")

    def compact(self):
        """Adds and deletes files in the order that survives a crash, as LevelDB does, also during commits."""
        os.makedirs(f"data/{STORE}", exist_ok=True)
        names = manifest()
        while True:
            names.append(os.urandom(8).hex())
            put(f"{STORE}/{names[-1]}", os.O_CREAT, os.urandom(100), 0o644)
            put(f"{STORE}/MANIFEST", os.O_CREAT | os.O_APPEND, f"{names[-1]}\n".encode(), 0o644)
            if len(names) > 20:
                names = names[-5:]
                put(f"{STORE}/NEW", os.O_CREAT | os.O_TRUNC, "".join(f"{name}\n" for name in names).encode(), 0o644)
                os.rename(f"data/{STORE}/NEW", f"data/{STORE}/MANIFEST")
                for name in set(os.listdir(f"data/{STORE}")) - {"MANIFEST", *names}:
                    os.remove(f"data/{STORE}/{name}")
            time.sleep(3 if self.is_light else 0.03)

    def change(self, n):
        """Does the operations that precede the commit of `n`."""
        self.n, self.random = n, random.Random(f"{self.seed} {n}")
        if not self.compactor:
            self.compactor = threading.Thread(target=self.compact, daemon=True)
            self.compactor.start()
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
        return self.pick([name for name, it in self.files.items() if stat.S_IFMT(it.mode) in types and name not in RESERVED])

    def unshared(self, *types):
        """A name that can be changed in place: the model doesn't know which names are hard links."""
        name = self.existing(*types)
        if self.is_dir(name) or os.lstat(f"data/{name}").st_nlink == 1:
            return name
        raise Impossible

    def is_dir(self, name):
        return name in self.files and stat.S_ISDIR(self.files[name].mode)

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
        weights = [5, 50, 42, 0 if self.is_light else 3]
        least, most = self.random.choices([(0, 0), (1, 200), (200, 30_000), (1 << 20, 4 << 20)], weights)[0]
        header = b"SQLite format 3\0" if least >= 200 and self.random.random() < 0.1 else b""
        return header + self.random.randbytes(self.random.randint(least, most))

    def file_mode(self):
        return stat.S_IFREG | self.pick([0o600, 0o640, 0o644, 0o755])

    def dir_mode(self):
        return stat.S_IFDIR | self.pick([0o700, 0o750, 0o755])

    def add(self, name, mode, data):
        self.announce({name: File(mode, data)}, partial=name)
        put(name, os.O_CREAT | os.O_EXCL, data, mode)

    def move(self, old, new):
        names = self.tree(old)
        self.announce(dict.fromkeys(names) | {new + name[len(old) :]: self.files[name] for name in names})
        os.rename(f"data/{old}", f"data/{new}")

    def create(self):
        self.add(self.free(), self.file_mode(), self.content())

    def overwrite(self):
        name, data = self.unshared(stat.S_IFREG), self.content()
        self.announce({name: self.files[name]._replace(data=data, time=None)}, partial=name)
        put(name, os.O_TRUNC, data)

    def patch(self):
        """Changes a byte, and keeps the size and the modification time."""
        name = self.unshared(stat.S_IFREG)
        data, before = self.files[name].data, os.stat(f"data/{name}")
        if data:
            at = self.random.randrange(len(data))
            byte = bytes([data[at] ^ 0xFF])
            self.announce({name: self.files[name]._replace(data=data[:at] + byte + data[at + 1 :])}, partial=name)
            put(name, 0, byte, offset=at)
            os.utime(f"data/{name}", ns=(before.st_atime_ns, before.st_mtime_ns))

    def replace(self):
        name = self.target()
        # An earlier run may have left its temporary file.
        temporary = f"{name}.{os.urandom(4).hex()}.tmp"
        self.add(temporary, self.file_mode(), self.content())
        self.kind = "rename"
        self.move(temporary, name)

    def open_to_append(self, name, flags):
        if name not in self.files:
            self.announce({name: File(stat.S_IFREG | 0o644, b"")})
        file = os.open(f"data/{name}", os.O_WRONLY | os.O_CREAT | flags, 0o644)
        os.lseek(file, 0, os.SEEK_END)
        return file

    def extend(self, name, file, data, partial=None):
        self.announce({name: self.files[name]._replace(data=self.files[name].data + data, time=None)}, partial)
        os.write(file, data)

    def append(self):
        self.events = self.events or self.open_to_append(EVENTS, os.O_APPEND)
        self.extend(EVENTS, self.events, self.random.randbytes(RECORD_BYTES))

    def upload(self):
        if self.uploading and len(self.files[UPLOAD].data) > 2 << 20:
            self.move(UPLOAD, self.target())
            os.close(self.uploading)
            self.uploading = None
        else:
            self.uploading = self.uploading or self.open_to_append(UPLOAD, self.pick([0, os.O_APPEND]))
            self.extend(UPLOAD, self.uploading, self.random.randbytes(self.random.randint(1, 700_000)), UPLOAD)

    def huge(self):
        """Most of it is a hole."""
        if self.is_light:
            raise Impossible
        if HUGE in self.files:
            self.announce({HUGE: None})
            os.remove(f"data/{HUGE}")
        else:
            mode, data = self.file_mode(), self.content()
            self.announce({HUGE: File(mode, data.ljust(101 << 20, b"\0"))}, partial=HUGE)
            put(HUGE, os.O_CREAT | os.O_EXCL, data, mode)
            os.truncate(f"data/{HUGE}", 101 << 20)

    def shared(self) -> None:
        role, name = self.pick(self.writers), self.pick(SHARED)
        if name not in self.files:
            self.add(name, stat.S_IFREG | 0o644, self.shared_content())
        old = self.files[name].data
        # Over the last threshold, a change in the middle may be stored late if the file also grows.
        if len(old) > THRESHOLDS[-1] and self.shared_changed_at.get(name) == self.n:
            raise Impossible
        self.shared_changed_at[name] = self.n
        change = self.shared_change(name, old)
        kept = b"" if change.kind == "rewrite" else old[change.offset + len(change.data) :]
        new = old[: change.offset] + change.data + kept
        self.kind = f"{change.kind} by {role}"
        self.announce({name: self.files[name]._replace(data=new)}, partial=name)
        try:
            self.writers[role].apply(change)
        except ConnectionError:
            self.kind = f"no {role}"
            self.write_line()
            put(name, os.O_TRUNC, new)

    def shared_change(self, name: str, old: bytes) -> Change:
        # An earlier run may have been killed just after it had truncated the file.
        if not old:
            return Change("rewrite", f"data/{name}", 0, self.shared_content())
        (kind,) = self.random.choices(list(SHARED_CHANGES), SHARED_CHANGES.values())
        path, offset, record = f"data/{name}", self.random.randrange(len(old)), self.random.randbytes(RECORD_BYTES)
        if kind == "close":
            return Change(kind, path)
        if kind == "append":
            return Change(kind, path, len(old), record)
        if kind != "rewrite":
            return Change(kind, path, offset, record[: len(old) - offset])
        start = self.pick([0, offset])
        if self.random.random() < 0.6:
            # It looks like an append, unless the whole file is read.
            changed = old[:offset] + record + old[offset + RECORD_BYTES :] + record
            return Change(kind, path, start, changed[start:])
        return Change(kind, path, 0, self.shared_content())

    def shared_content(self) -> bytes:
        """Its size is just below or above a threshold."""
        (threshold,) = self.random.choices(THRESHOLDS, [4, 4, 0, 0] if self.is_light else [4, 4, 4, 1])
        return self.random.randbytes(RECORD_BYTES).ljust(threshold + self.pick([-100, 100]), b"\1")

    def touch(self):
        name, set_time = self.unshared(stat.S_IFREG), self.random.randrange(MAX_SET_TIME_NS)
        self.announce({name: self.files[name]._replace(time=set_time)})
        os.utime(f"data/{name}", ns=(set_time, set_time))

    def chown(self):
        name, owner = self.unshared(stat.S_IFREG, stat.S_IFDIR), self.pick([0, 33, 61_234])
        if os.geteuid() == 0:
            self.announce({name: self.files[name]._replace(owner=owner)})
            os.chown(f"data/{name}", owner, owner)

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
        self.announce({name: self.files[name]._replace(mode=mode)})
        os.chmod(f"data/{name}", stat.S_IMODE(mode))

    def symlink(self):
        name, target = self.free(), self.pick(LEAVES)
        self.announce({name: File(LINK, target.encode())})
        os.symlink(target, f"data/{name}")

    def hard_link(self):
        old, new = self.existing(stat.S_IFREG), self.free()
        self.announce({new: self.files[old]})
        os.link(f"data/{old}", f"data/{new}")

    def mkdir(self):
        name, mode = self.free(), self.dir_mode()
        self.announce({name: File(mode, b"")})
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
