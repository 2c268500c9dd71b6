#!/usr/bin/python3
"""Figures of the storage engine, on real processes of a release build. Nothing here passes or fails.

    cargo build --release -p quire-node -p quire-vfs
    /usr/bin/python3 tests/measure/storage.py stall       # commit latency beside checkpoints, and without any
    /usr/bin/python3 tests/measure/storage.py restart     # from the start of a process to serving, 100 MB and 4 GB
    /usr/bin/python3 tests/measure/storage.py snapshot    # a new node gets 100 MB and 1 GB; then a few pages
    /usr/bin/python3 tests/measure/storage.py import      # memory of every process during a 1 GB import and a 500 MB UPDATE
    /usr/bin/python3 tests/measure/storage.py beside      # commits of one database beside the import of another, and after it
    /usr/bin/python3 tests/measure/storage.py archive     # how far the archive is behind 1 and 200 databases that are written at once
    /usr/bin/python3 tests/measure/storage.py changes     # commits with and without a change feed, in turn
    /usr/bin/python3 tests/measure/storage.py growth      # commits and memory with more nodes, data, databases; for chart.py

The data directories are made under --dir (default: the target directory) and removed again; `restart` takes up to
13 GB there, `import` 16 GB.
"""

import argparse
import http.client
import json
import os
import pathlib
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"

ROOT = pathlib.Path(__file__).resolve().parents[2]
QUIRE = ROOT / "target/release/quire"
EXTENSION = ROOT / "target/release/libquire_vfs.so"
HOST = "127.83.7.1"
JSON = {"Content-Type": "application/json"}
STEADY = ["--heartbeat-ms", "200", "--election-timeout-ms", "3000"]


def load_extension():
    loader = sqlite3.connect(":memory:")
    loader.enable_load_extension(True)
    loader.load_extension(str(EXTENSION))


class Node:
    def __init__(self, number, directory, key, flags, join):
        self.http, self.raft = f"{HOST}:{4100 + number}", f"{HOST}:{4200 + number}"
        self.number, self.dir, self.process = number, directory / f"node{number}", None
        self.log = directory / f"node{number}.log"
        self.command = [QUIRE, "node", "--data-dir", self.dir, "--node-id", str(number), "--cluster-key", key]
        self.command += ["--http-addr", self.http, "--raft-addr", self.raft, *flags]
        self.command += ["--join", join] if join else []

    def start(self):
        with open(self.log, "ab") as log:
            env = {**os.environ, "NO_COLOR": "1"}
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log, env=env)

    def end(self, how=signal.SIGTERM):
        self.process.send_signal(how)
        self.process.wait()

    def get(self, path):
        with urllib.request.urlopen(f"http://{self.http}{path}", timeout=10) as response:
            return response.read().decode()

    def post(self, path, body):
        request = urllib.request.Request(f"http://{self.http}{path}", body.encode(), JSON)
        with urllib.request.urlopen(request, timeout=60) as response:
            return response.read().decode()

    def status(self):
        return json.loads(self.get("/status"))["store"]

    def database(self, name):
        return next((db for db in self.status()["databases"] if db["name"] == name), None)

    def open(self, name):
        return sqlite3.connect(f"file:{self.dir}/db/{name}.db?vfs=quire", uri=True, timeout=30, isolation_level=None)

    def memory(self, key="VmHWM"):
        return memory(self.process.pid, key)


def memory(pid, key="VmHWM"):
    """MiB."""
    text = pathlib.Path(f"/proc/{pid}/status").read_text()
    return int(re.search(rf"{key}:\s+(\d+)", text)[1]) / 1024


def wait(what, condition, timeout=600):
    """Returns how long it took, in seconds."""
    began = time.monotonic()
    while True:
        try:
            if condition():
                return time.monotonic() - began
        except (OSError, sqlite3.Error, StopIteration, TypeError):
            pass
        if time.monotonic() - began > timeout:
            sys.exit(f"waited {timeout} s for {what}")
        time.sleep(0.002)


class Cluster:
    def __init__(self, parent, count, flags=(), first=1):
        """`first`: the number of the first node, where another cluster runs at the same time."""
        self.dir = pathlib.Path(tempfile.mkdtemp(prefix="measure-", dir=parent))
        self.key = self.dir / "cluster.key"
        with open(os.open(self.key, os.O_CREAT | os.O_WRONLY, 0o600), "wb") as key:
            key.write(os.urandom(32))
        self.nodes, self.flags, self.first = [], [*STEADY, *flags], first
        for _ in range(count):
            self.add().start()
        wait("all to vote", lambda: all(self.voters(node) == count for node in self.nodes))

    @staticmethod
    def voters(node):
        return sum(member["suffrage"] == "voter" for member in node.status()["nodes"])

    def add(self, *flags):
        join = self.nodes[0].raft if self.nodes else None
        node = Node(self.first + len(self.nodes), self.dir, self.key, [*self.flags, *flags], join)
        self.nodes.append(node)
        return node

    def leader(self):
        wait("a leader", lambda: any(n.status()["raft"]["state"] == "Leader" for n in self.nodes))
        return next(n for n in self.nodes if n.status()["raft"]["state"] == "Leader")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for node in self.nodes:
            if node.process and node.process.poll() is None:
                node.process.kill()
                node.process.wait()
        shutil.rmtree(self.dir)


def fill(app, megabytes):
    """Rows of 1 MB, 40 in a transaction."""
    app.execute("CREATE TABLE IF NOT EXISTS big(n INTEGER PRIMARY KEY, body BLOB)")
    for begin in range(0, megabytes, 40):
        rows = min(40, megabytes - begin)
        app.execute(
            "INSERT INTO big(body) WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < ?) "
            "SELECT randomblob(1000000) FROM c", (rows,))


def stall(args):
    print("commits of 16 KiB rows at 100 per second, on the leader of three nodes")
    figures = {"on": [], "off": []}
    for round_number in range(args.rounds):
        for mode, mib in [("on", "16"), ("off", "16384")]:
            flags = ["--checkpoint-mib", mib, "--log", "info,openraft=error,quire_node::db::database::checkpoint=debug"]
            with Cluster(args.dir, 3, flags) as cluster:
                node = cluster.leader()
                app = node.open("app")
                app.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, body BLOB)")
                latencies = []
                began = time.monotonic()
                while (at := time.monotonic() - began) < args.seconds:
                    delay = len(latencies) / 100 - at
                    time.sleep(max(0, delay))
                    start = time.monotonic()
                    app.execute("INSERT INTO t(body) VALUES (randomblob(16000))")
                    latencies.append((time.monotonic() - start) * 1000)
                app.close()
                done = len(re.findall("checkpoint database.*done=true", node.log.read_text()))
            latencies.sort()
            at = lambda q: latencies[min(len(latencies) - 1, int(len(latencies) * q))]
            row = (at(0.5), at(0.99), at(0.999), latencies[-1])
            figures[mode].append(row)
            print(f"  checkpoints {mode:>3}: {len(latencies)} commits, {done} checkpoints; "
                  + "p50 %.2f  p99 %.2f  p99.9 %.2f  max %.2f ms" % row, flush=True)
    middle = lambda mode, n: sorted(row[n] for row in figures[mode])[len(figures[mode]) // 2]
    for n, name in enumerate(["p50", "p99", "p99.9", "max"]):
        on, off = middle("on", n), middle("off", n)
        print(f"  {name}: median {on:.2f} ms with, {off:.2f} ms without, ratio {on / off:.2f}", flush=True)


def restart(args):
    for megabytes in args.sizes or [100, 4000]:
        with Cluster(args.dir, 1) as cluster:
            node = cluster.nodes[0]
            app = node.open("app")
            fill(app, megabytes)
            app.execute("CREATE TABLE small(n)")
            app.close()
            for how in [signal.SIGTERM, signal.SIGKILL] * args.rounds:
                app = node.open("app")
                # What a kill leaves to be read again: some MB of pages, in any case.
                app.execute("UPDATE big SET body = randomblob(1000000) WHERE n <= 5")
                app.close()
                node.end(how)
                log = sum(f.stat().st_size for f in (node.dir / "raft/log").iterdir()) / 1e6
                began = time.monotonic()
                node.start()
                wait("readiness", lambda: node.get("/readyz"))
                ready = time.monotonic() - began

                def read():
                    app = node.open("app")
                    app.execute("SELECT count(*) FROM small").fetchone()
                    return app
                wait("a read", read)
                reads = time.monotonic() - began
                app = read()
                app.execute("INSERT INTO small VALUES (1)")
                wrote = time.monotonic() - began
                app.close()
                size = (node.dir / "db/app.db").stat().st_size / 1e6
                print(f"{size:.0f} MB, {how.name}: log {log:.0f} MB; ready {ready:.2f} s, read {reads:.2f} s, "
                      f"written {wrote:.2f} s after the start; {node.memory('VmRSS'):.0f} MiB", flush=True)


def logged(node, pattern):
    return re.findall(pattern, node.log.read_text())


def snapshot(args):
    small = ["--log-segment-mib", "1", "--log-retain-mib", "0", "--checkpoint-mib", "4"]
    for megabytes in args.sizes or [100, 1000]:
        with Cluster(args.dir, 1, small) as cluster:
            leader = cluster.nodes[0]
            app = leader.open("app")
            fill(app, megabytes)
            app.execute("CREATE TABLE small(n, body)")
            size = leader.database("app")["pages"] * 4096
            wait("the log to be purged", lambda: leader.status()["raft"]["purged_index"] > 10)
            new = cluster.add("--non-voter")
            began = time.monotonic()
            new.start()
            index = leader.database("app")["index"]
            wait("the new node to have it", lambda: new.database("app")["index"] >= index)
            took = time.monotonic() - began
            begun = r"receiving state database=\"app\".*? pages=(\d+)"
            pages = logged(new, begun)[-1]
            print(f"{size / 1e6:.0f} MB to a new node: {took:.1f} s from its start, {size / 1e6 / took:.0f} MB/s, "
                  f"{int(pages) * 4096 / 1e6:.0f} MB shipped, {new.memory():.0f} MiB there, {leader.memory():.0f} MiB "
                  "on the leader", flush=True)
            # Away while the log is purged past what it has; a few pages of rows change, and a small table grows.
            last = new.status()["raft"]["last_log_index"]
            new.end()
            before = len(logged(new, begun))
            app.execute("UPDATE big SET body = randomblob(1000000) WHERE n = 1")
            for _ in range(200):
                app.execute("INSERT INTO small VALUES (1, randomblob(4000))")
                app.execute("DELETE FROM small")
            wait("the log to be purged", lambda: leader.status()["raft"]["purged_index"] > last)
            index = leader.database("app")["index"]
            began = time.monotonic()
            new.start()
            wait("it to catch up", lambda: new.database("app")["index"] >= index)
            took = time.monotonic() - began
            found = logged(new, begun)[before:]
            shipped = sum(map(int, found)) * 4096
            print(f"{size / 1e6:.0f} MB, a few pages differ: {took:.1f} s from its start, {shipped / 1e6:.2f} MB "
                  f"shipped, {100 * shipped / size:.2f} % of it", flush=True)
            app.close()


def make_source(directory, megabytes):
    """A plain database to import."""
    source = f"{directory}/source.db"
    file = sqlite3.connect(source, isolation_level=None)
    file.execute("PRAGMA synchronous=OFF")
    fill(file, megabytes)
    file.close()
    return source


def import_(args):
    megabytes = (args.sizes or [1000])[0]
    with tempfile.TemporaryDirectory(dir=args.dir) as directory, Cluster(args.dir, 3) as cluster:
        source = make_source(directory, megabytes)
        size = os.stat(source).st_size / 1e6
        leader = cluster.leader()
        began = time.monotonic()
        client = subprocess.Popen([QUIRE, "db", "import", source, "--db", "big", "--http-addr", leader.http, "--json"])
        peak = 0
        while client.poll() is None:
            try:
                peak = max(peak, memory(client.pid))
            except (OSError, TypeError):
                pass
            time.sleep(0.05)
        if client.returncode:
            sys.exit("the import failed")
        took = time.monotonic() - began
        index = leader.database("big")["index"]
        wait("all to have it", lambda: all(n.database("big")["index"] >= index and n.database("big")["queued"] == 0 for n in cluster.nodes))
        peaks = ", ".join(f"node {n.number} {n.memory():.0f}" + (" (leader)" if n is leader else "") for n in cluster.nodes)
        print(f"import of {size:.0f} MB on three nodes: {took:.1f} s, {size / took:.0f} MB/s; peaks in MiB: {peaks}, "
              f"client {peak:.0f}", flush=True)
        # In a process of its own, whose memory counts.
        code = ("import sqlite3, sys\nl = sqlite3.connect(':memory:')\nl.enable_load_extension(True)\n"
                "l.load_extension(sys.argv[1])\n"
                "d = sqlite3.connect(f'file:{sys.argv[2]}?vfs=quire', uri=True, timeout=30, isolation_level=None)\n"
                "d.execute('UPDATE big SET body = randomblob(1000000) WHERE n <= ?', (int(sys.argv[3]),))\n"
                "print([l for l in open('/proc/self/status') if l.startswith('VmHWM')][0].split()[1])")
        other = leader.open("other")
        other.execute("CREATE TABLE t(a)")
        latencies, ended = [], threading.Event()
        began = time.monotonic()
        update = subprocess.Popen([sys.executable, "-c", code, EXTENSION, f"{leader.dir}/db/big.db", str(megabytes // 2)],
                                  stdout=subprocess.PIPE, text=True)
        while update.poll() is None:
            start = time.monotonic()
            other.execute("INSERT INTO t VALUES (1)")
            latencies.append(time.monotonic() - start)
        took = time.monotonic() - began
        if update.returncode:
            sys.exit("the update failed")
        app = int(update.stdout.read()) / 1024
        latencies.sort()
        peaks = ", ".join(f"node {n.number} {n.memory():.0f}" for n in cluster.nodes)
        print(f"UPDATE of {megabytes // 2} MB: {took:.1f} s; peaks in MiB: {peaks}, app {app:.0f}; another database made "
              f"{len(latencies)} commits meanwhile, p50 {latencies[len(latencies) // 2] * 1000:.1f} ms, max "
              f"{latencies[-1] * 1000:.0f} ms", flush=True)


def beside(args):
    megabytes = (args.sizes or [1000])[0]
    with tempfile.TemporaryDirectory(dir=args.dir) as directory, Cluster(args.dir, 3) as cluster:
        source = make_source(directory, megabytes)
        leader = cluster.leader()
        ended, commits = threading.Event(), []

        def write():
            app = leader.open("app")
            app.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, body TEXT)")
            while not ended.is_set():
                start = time.monotonic()
                app.execute("INSERT INTO t(body) VALUES (?)", ("x" * 100,))
                commits.append((start, time.monotonic() - start))
            app.close()

        writer = threading.Thread(target=write)
        writer.start()
        time.sleep(args.seconds / 4)
        began = time.monotonic()
        subprocess.run([QUIRE, "db", "import", source, "--db", "big", "--http-addr", leader.http, "--json"], check=True,
                       stdout=subprocess.DEVNULL)
        over = time.monotonic()
        time.sleep(args.seconds)
        ended.set()
        writer.join()
        end = commits[-1][0]
        rate = lambda a, b: sum(a <= at < b for at, _ in commits) / (b - a)
        before = rate(commits[0][0], began)
        slowest = min(rate(at, at + 5) for at in range(int(over) + 1, int(end) - 5))
        print(f"import of {megabytes} MB in {over - began:.1f} s: another database made {before:.0f} commits/s before, "
              f"{rate(began, over):.0f} beside it, {rate(over, end):.0f} in the {args.seconds} s after it, at least "
              f"{slowest:.0f} in 5 s; the slowest commit took {max(took for _, took in commits):.2f} s", flush=True)
        by_second = [round(rate(at, at + 1)) for at in range(int(began), int(end) - 1)]
        print("  by the second:", *by_second, flush=True)


def is_settled(node):
    node.post("/snapshot", "")
    return all(db["durable_index"] >= db["index"] for db in node.status()["databases"])


def growth(args):
    """Each case differs from the first one in one respect. The figures go to the standard output as JSON."""
    usual = {"nodes": 3, "megabytes": 10, "databases": 1, "row": 100}
    cases = [("Nodes", f"{n}", {"nodes": n}) for n in (1, 3, 5)]
    cases += [("Data", f"{m:,} MB", {"megabytes": m}) for m in args.sizes or [10, 1000]]
    cases += [("Databases", f"{n:,}", {"databases": n}) for n in (1, 100, 1000)]
    cases += [("Row", name, {"row": size}) for name, size in [("100 B", 100), ("10 KB", 10_000), ("1 MB", 1_000_000)]]
    figures = []
    for group, name, change in cases:
        case = {**usual, **change}
        with Cluster(args.dir, case["nodes"]) as cluster:
            leader = cluster.leader()
            app = leader.open("app")
            app.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, body BLOB)")
            fill(app, case["megabytes"])
            for n in range(1, case["databases"]):
                leader.post(f"/db/create?db=d{n}", "[]")
                leader.post(f"/db/execute?db=d{n}", '["CREATE TABLE t(n)", "INSERT INTO t VALUES (1)"]')
            wait("the data to be in the files", lambda: all(is_settled(node) for node in cluster.nodes))
            body, latencies = os.urandom(case["row"]), []
            began = time.monotonic()
            while time.monotonic() - began < args.seconds:
                start = time.monotonic()
                app.execute("INSERT INTO t(body) VALUES (?)", (body,))
                latencies.append((time.monotonic() - start) * 1000)
            app.close()
            latencies.sort()
            at = lambda q: round(latencies[int(len(latencies) * q)], 2)
            figures.append({"group": group, "case": name, "p50_ms": at(0.5), "p99_ms": at(0.99),
                            "memory_mib": round(leader.memory("VmRSS"))})
            print(figures[-1], file=sys.stderr, flush=True)
    print(json.dumps(figures, indent=1))


def archive(args):
    """Eight clients write to all databases in turn, on one node whose archive is on the same disk."""
    row = json.dumps([["INSERT INTO t(body) VALUES (?)", "x" * 100]])
    for count in args.sizes or [1, 200]:
        with tempfile.TemporaryDirectory(dir=args.dir) as there:
            for url in [None, f"file://{there}"]:
                with Cluster(args.dir, 1, ["--archive", url] if url else []) as cluster:
                    node = cluster.nodes[0]
                    for n in range(count):
                        node.post(f"/db/create?db=d{n}", "[]")
                        node.post(f"/db/execute?db=d{n}", '["CREATE TABLE t(n INTEGER PRIMARY KEY, body TEXT)"]')
                    end = time.monotonic() + args.seconds
                    counts, delays = [0] * 8, []

                    def write(client):
                        connection = http.client.HTTPConnection(node.http)
                        while time.monotonic() < end:
                            database = (client + 8 * counts[client]) % count
                            connection.request("POST", f"/db/execute?db=d{database}", row, JSON)
                            if "error" in connection.getresponse().read().decode():
                                sys.exit("an insert failed")
                            counts[client] += 1

                    clients = [threading.Thread(target=write, args=(n,)) for n in range(8)]
                    for client in clients:
                        client.start()
                    while time.monotonic() < end:
                        time.sleep(0.1)
                        delays.append(node.status()["archive"]["delay_ms"] if url else 0)
                    for client in clients:
                        client.join()
                delays.sort()
                behind = f"; the archive is p50 {delays[len(delays) // 2]}, p99 {delays[len(delays) * 99 // 100]} ms behind"
                print(f"{count} databases, {'with' if url else 'without'} an archive: "
                      f"{sum(counts) / args.seconds:.0f} inserts/s{behind if url else ''}", flush=True)


def changes(args):
    """One app commits rows on the leader of a cluster with a feed, and on that of one without, half a second each."""
    for count in args.sizes or [1, 3]:
        with Cluster(args.dir, count, ["--changes", "*"]) as with_feed, Cluster(args.dir, count, first=count + 1) as plain:
            apps = [cluster.leader().open("app") for cluster in (with_feed, plain)]
            ratios, counts, cpu = [], [0, 0], [0.0, 0.0]

            def turn(which):
                began, before, commits = time.monotonic(), used((with_feed, plain)[which]), 0
                while time.monotonic() - began < 0.5:
                    apps[which].execute("INSERT INTO t(body) VALUES (hex(randomblob(50)))")
                    commits += 1
                counts[which] += commits
                # What the feed does afterwards belongs to the turn, too.
                time.sleep(0.05)
                cpu[which] += used((with_feed, plain)[which]) - before
                return commits

            for which, app in enumerate(apps):
                app.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, body TEXT)")
                # The feed passes over these with each commit.
                rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 14000)"
                app.execute(f"INSERT INTO t(body) {rows} SELECT hex(randomblob(50)) FROM n")
                turn(which)
            counts, cpu = [0, 0], [0.0, 0.0]
            for number in range(args.seconds):
                order = [0, 1] if number % 2 else [1, 0]
                commits = {which: turn(which) for which in order}
                ratios.append(commits[0] / commits[1])
            for app in apps:
                app.close()
            ratios.sort()
            per_second = [2 * commits / args.seconds for commits in counts]
            micros = [1e6 * cpu[which] / counts[which] for which in (0, 1)]
            quarter = len(ratios) // 4
            print(f"{count} nodes: {per_second[0]:.0f} commits/s with a feed, {per_second[1]:.0f} without; ratio "
                  f"{ratios[len(ratios) // 2]:.3f} (median of {len(ratios)} turns; half of them {ratios[quarter]:.3f} to "
                  f"{ratios[-1 - quarter]:.3f}); {micros[0]:.0f} and {micros[1]:.0f} us of processor time on all nodes per commit",
                  flush=True)


def used(cluster):
    """Seconds of processor time of all nodes."""
    fields = (pathlib.Path(f"/proc/{node.process.pid}/stat").read_text().rsplit(")")[-1].split() for node in cluster.nodes)
    return sum(int(field[11]) + int(field[12]) for field in fields) / os.sysconf("SC_CLK_TCK")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["stall", "restart", "snapshot", "import", "beside", "archive", "changes", "growth"])
    parser.add_argument("--dir", default=str(ROOT / "target"))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=40)
    parser.add_argument("--sizes", type=int, nargs="*", help="in MB; for `archive`, numbers of databases; for `changes`, of nodes")
    parser.add_argument("--quire", help="another program; its extension is taken from beside it")
    args = parser.parse_args()
    if args.quire:
        global QUIRE, EXTENSION
        QUIRE = pathlib.Path(args.quire).resolve()
        EXTENSION = QUIRE.parent / "libquire_vfs.so"
    load_extension()
    {"stall": stall, "restart": restart, "snapshot": snapshot, "import": import_, "beside": beside, "archive": archive,
     "changes": changes, "growth": growth}[args.what](args)


if __name__ == "__main__":
    main()
