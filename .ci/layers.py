#!/usr/bin/python3
"""Each layer of node/src, a folder or a file, imports only layers below its own. CONTRIBUTING.md says what they hold.

Types that other files can use have names of their own, so that a search finds one thing.
"""

import re
import sys
from pathlib import Path

SOURCE = Path("node/src")
LAYERS = """
    cli supervisor recover start api dispatch backup feed sql gate archive maintenance cluster node transfer config db core
""".split()  # From the top down.
APART = {"main", "lib", "golden", "sim"}  # The crate itself, and tests of all layers.
TEST_FILE = re.compile(r"#\[cfg\(test\)\]\s+mod (\w+);")
SHARED_TYPE = re.compile(r"(?m)^pub(?:\(.*?\))? (?:struct|enum|trait|type) (\w+)")


def without_tests(text: str) -> str:
    """The source without comments, and without what is compiled for tests alone."""
    text = re.sub(r"(?m)(^|\s)//.*$", "", text)
    while test := re.search(r"#!?\[cfg\(test\)\]", text):
        depth, end = 0, test.end()
        while end < len(text):
            depth += {"{": 1, "(": 1, "[": 1, "}": -1, ")": -1, "]": -1}.get(text[end], 0)
            end += 1
            if depth < 0 or depth == 0 and text[end - 1] in "};,":
                break
        text = text[: test.start()] + text[end:]
    return text


def imported(text: str) -> set[str]:
    """Modules of the crate's root that a source names."""
    found = set(re.findall(r"\bcrate::(\w+)", text))
    for group in re.findall(r"\bcrate::\{([^;]*)\};", text):
        while "{" in group:
            group = re.sub(r"\{[^{}]*\}", "", group)
        found |= {name.strip().partition("::")[0] for name in group.split(",")} - {""}
    return found


def main() -> int:
    rank, wrong = {layer: rank for rank, layer in enumerate(LAYERS)}, []
    sources = sorted(SOURCE.rglob("*.rs"))
    tests = {name for file in sources for name in TEST_FILE.findall(file.read_text())}
    homes: dict[str, Path] = {}
    for file in sources:
        layer = file.relative_to(SOURCE).parts[0].removesuffix(".rs")
        if layer in APART or file.stem in tests:
            continue
        if layer not in rank:
            wrong.append(f"{file}: {layer} is in no layer; see LAYERS in {sys.argv[0]}")
            continue
        text = without_tests(file.read_text())
        taken = [name for name in SHARED_TYPE.findall(text) if homes.setdefault(name, file) != file]
        wrong += [f"{file}: {homes[name]} has a type {name}, too; rename one of them" for name in taken]
        above = {other for other in imported(text) if rank.get(other, 99) < rank[layer]}
        wrong += [f"{file}: {layer} imports {other}, which is above it" for other in sorted(above)]
    print("\n".join(wrong) or f"{len(LAYERS)} layers: each imports only layers below its own")
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main())
