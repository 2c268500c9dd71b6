"""Makes a start exit, respond with errors, or take long, as its machine or its deployment says (starts.rs)."""

import contextlib
import os
import sys
import time
from pathlib import Path

# The status reports a running app after 8 s of failed health checks, and the proxy waits 20 s for a start.
SLOW_SECONDS = 12


def read(path: Path) -> str:
    try:
        return path.read_text()
    except FileNotFoundError:
        return ""


class Start:
    def __init__(self, top: Path, node: str) -> None:
        self.machine_file = top / f"defect{node}"
        with contextlib.suppress(FileNotFoundError):
            (top / "next-defect").rename(self.machine_file)
        self.machine_defect = read(self.machine_file)
        self.deployed_defect = read(Path("defect")) or os.environ.get("DEFECT") or os.environ.get("IMAGE_DEFECT", "")
        self.began = time.monotonic()
        if "exits" in (self.machine_defect, self.deployed_defect):
            sys.exit(3)

    def status(self) -> int:
        # The repair of a machine reaches a running app, unlike another release or other variables.
        if not self.machine_file.exists():
            self.machine_defect = ""
        defect = self.machine_defect or self.deployed_defect
        if defect == "errors":
            return 500
        if defect == "slow" and time.monotonic() < self.began + SLOW_SECONDS:
            return 503
        return 200

    def response_head(self) -> str:
        return f"HTTP/1.0 {self.status()} Status\r\nDeployment: {self.deployed_defect or 'original'}\r\n\r\n"
