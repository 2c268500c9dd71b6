#!/usr/bin/python3
"""Checks the import order of modules inside a crate. Cargo enforces the order of the crates themselves."""

import re
import sys
from pathlib import Path

# For each directory, its modules from the top down.
LAYERS = {
    "server/src": "recover start api dispatch backup feed sql uploader",
    "engine/src": "tasks gate maintenance cluster node transfer config db runtime",
    "engine/src/db": "registry database apply repair storage write",
}


def imported(source: Path, parent: str) -> set[str]:
    """The children of the module `parent` that a source file names, outside its comments and tests."""
    text = re.sub(r"(?m)(^|\s)//.*$", "", source.read_text()).split("#[cfg(test)]\nmod tests {")[0]
    found = set(re.findall(rf"\b{parent}::(\w+)", text))
    for group in re.findall(rf"\b{parent}::\{{([^;]*)\}};", text):
        found |= set(re.findall(r"(?:^|,)\s*(\w+)", group))
    return found


def main() -> int:
    errors = []
    for directory, order in LAYERS.items():
        root = Path("node/crates", directory)
        parent = "::".join(["crate", *directory.split("/")[2:]])
        rank = {name: rank for rank, name in enumerate(order.split())}
        for source in sorted(root.rglob("*.rs")):
            module = source.relative_to(root).parts[0].removesuffix(".rs")
            if module in rank and source.stem not in ("tests", "regressions"):
                above = [name for name in imported(source, parent) if rank.get(name, len(rank)) < rank[module]]
                errors += [f"{source}: {module} imports {name}, which is not below it" for name in sorted(above)]
    print("\n".join(errors) or "each module imports only layers below its own")
    return bool(errors)


if __name__ == "__main__":
    sys.exit(main())
