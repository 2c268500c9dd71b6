"""Tags the wheel for the systems that can load the extension, which `build` has put beside the sources."""

from __future__ import annotations

import platform
import re
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class Hook(BuildHookInterface[Any]):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        extension = Path(self.root, "src/quire_sqlite/libquire_vfs.so").read_bytes()
        # The extension names the glibc of each function that it uses, and runs with the newest of them or a later one.
        minor = max(int(found) for found in re.findall(rb"GLIBC_2\.(\d+)", extension))
        build_data["pure_python"] = False
        build_data["tag"] = f"py3-none-manylinux_2_{minor}_{platform.machine()}"
