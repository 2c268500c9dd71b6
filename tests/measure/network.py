"""A network namespace whose loopback is like a real link. Needs root, iproute2 and util-linux."""

from __future__ import annotations

import os
import subprocess
import sys

# Set once a script runs in its own namespace.
MARKER = "QUIRE_MEASURE_NAMESPACE"


def isolate() -> None:
    """Starts the script again in a new namespace. Loopback gets Ethernet's MTU there, as its own hides costs."""
    if MARKER not in os.environ:
        os.execvpe("unshare", ["unshare", "--net", sys.executable, *sys.argv], os.environ | {MARKER: "1"})
    subprocess.run(["ip", "link", "set", "lo", "up", "mtu", "1500"], check=True)


def limit(megabits: int) -> None:
    """Limits all traffic together, as the leader's link does."""
    rate = ["rate", f"{megabits}mbit", "burst", "64kb", "latency", "50ms"]
    subprocess.run(["tc", "qdisc", "add", "dev", "lo", "root", "tbf", *rate], check=True)
