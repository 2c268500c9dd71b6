#!/usr/bin/python3
"""Checks the import order of modules inside a crate. Cargo enforces the order of the crates themselves.

Types that other files can use have unique names, so that a search finds one thing.
"""

import re
import sys
from pathlib import Path

# For each directory, its modules from the top down.
LAYERS = {
    "run/src": "init volume preflight process cluster unreplicated databases config system",
    "server/src": "recover start api dispatch events webhook health backup feed sql",
    "engine/src": "startup tasks witness uploader gate maintenance cluster node transfer config db runtime",
    "engine/src/cluster": "serve vote_lending lifecycle announce membership handover fitness clocks discovery "
    "rotation settings archive_key pair admission voters catalog outcome leases holders apps reachability names report "
    "sampler catch_up probe client message",
    "engine/src/db": "registry database apply repair storage",
}
# The directory's own root file.
UNLAYERED = {"lib", "mod"}
# The helpers beside the layers of `db`.
UNLAYERED |= {"context", "error", "memory", "own_writer", "pre_images", "recent", "sql"}
TEST_FILE = re.compile(r"#\[cfg\(test\)\]\s+(?:pub\(crate\) )?mod (\w+);")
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


def imported(text: str, parent: str) -> set[str]:
    """The children of a module that a source names. `parent` is a pattern for the paths of that module."""
    found = set(re.findall(rf"\b{parent}::(\w+)", text))
    for group in re.findall(rf"\b{parent}::\{{([^;]*)\}};", text):
        while "{" in group:
            group = re.sub(r"\{[^{}]*\}", "", group)
        found |= {name.strip().partition("::")[0] for name in group.split(",")} - {""}
    return found


def layer_errors(sources: dict[Path, str], directory: str, layers: list[str]) -> list[str]:
    """Imports of higher layers, modules without a layer, and layers without a module."""
    root = Path("node/crates", directory)
    parent = "::".join(["crate", *directory.split("/")[2:]])
    modules = {file: file.relative_to(root).parts[0].removesuffix(".rs") for file in sources if root in file.parents}
    errors = [f"{root}: there is no module {layer}" for layer in layers if layer not in modules.values()]
    for file, module in modules.items():
        if module in layers:
            depth = len(file.relative_to(root).parts) - (file.name == "mod.rs")
            relative = "(?<!::)" + "::".join(["super"] * depth)
            above = imported(sources[file], f"(?:{parent}|{relative})") & set(layers[: layers.index(module)])
            errors += [f"{file}: {module} imports {other}, which is above it" for other in sorted(above)]
        elif module not in UNLAYERED:
            errors.append(f"{file}: {module} is in no layer; see LAYERS in {sys.argv[0]}")
    return errors


def main() -> int:
    files = sorted(Path("node").glob("**/src/**/*.rs"))
    tests = {name for file in files for name in TEST_FILE.findall(file.read_text())} | {"fuzzing"}
    sources = {
        file: without_tests(file.read_text()) for file in files if tests.isdisjoint(file.with_suffix("").parts)
    }
    errors = [error for directory, order in LAYERS.items() for error in layer_errors(sources, directory, order.split())]
    homes: dict[str, Path] = {}
    for file, text in sources.items():
        taken = [name for name in SHARED_TYPE.findall(text) if homes.setdefault(name, file) != file]
        errors += [f"{file}: {homes[name]} has a type {name}, too; rename one of them" for name in taken]
    print("\n".join(errors) or "each module imports only layers below its own")
    return bool(errors)


if __name__ == "__main__":
    sys.exit(main())
