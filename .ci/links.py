#!/usr/bin/python3
"""Every relative link and anchor in the documentation leads somewhere, and every source file that it names exists."""

import os
import re
import sys
from fnmatch import fnmatch
from pathlib import Path, PurePosixPath

FENCE = re.compile(r"^(```+).*?^\1", re.MULTILINE | re.DOTALL)
LINK = re.compile(r"\]\(([^)\s]+)\)")
SOURCE = re.compile(r"[\w.*/{},-]*\w[\w*}-]*\.(?:rs|py|sh|tcl|c|toml|json|jsonl)\b")
MADE = {".git", "target", "corpus", "artifacts", "node_modules", "__pycache__"}
READERS = {"FIRST-EPOCH.json", "manage.py", "settings.py", "quire.json", "users.json"}  # Files that are made elsewhere.
SOURCE_FOLDER = re.compile(r"`((?:\w+/src|tests|docs)(?:/[\w-]+)+)/?`")


def anchors(page: Path) -> set[str]:
    """Those that GitHub gives the headings of a page."""
    headings = re.findall(r"^#+ +(.+?) *$", FENCE.sub("", page.read_text()), re.MULTILINE)
    plain = (re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", heading).lower() for heading in headings)
    return {re.sub(r"[^\w\- ]", "", heading).replace(" ", "-") for heading in plain}


def spelled_out(name: str) -> list[str]:
    """`a/{b,c}.rs` names two files."""
    if not (group := re.search(r"\{([^}]*)\}", name)):
        return [name]
    return [name[: group.start()] + one + name[group.end() :] for one in group[1].split(",")]


def faults(page: Path, files: list[str]) -> list[str]:
    """What is wrong with a page."""
    text, found = page.read_text(), []
    for link in LINK.findall(FENCE.sub("", text)):
        target, _, anchor = link.partition("#")
        to = page.parent / target if target else page
        if re.match(r"\w+:", link):
            continue
        if not to.exists() or (anchor and anchor not in anchors(to)):
            found.append(link)
    prose = LINK.sub("", text)
    for name in {one for path in SOURCE.findall(prose) for one in spelled_out(path)}:
        if PurePosixPath(name).name in READERS:
            continue
        # Pages may leave out the first folders, as in `db/apply/commit.rs`.
        if not any(fnmatch(f"/{file}", f"*/{name.removeprefix('./')}") for file in files):
            found.append(name)
    folders = {str(folder) for file in files for folder in PurePosixPath(file).parents}
    found += [name for name in SOURCE_FOLDER.findall(text) if name not in folders and name not in files]
    return found


def sources() -> list[str]:
    """All files but those that builds and tests make. There may be no git here."""
    found = []
    for folder, folders, names in os.walk("."):
        folders[:] = [name for name in folders if name not in MADE]
        found += [os.path.join(folder, name).removeprefix("./") for name in names]
    return sorted(found)


def main() -> int:
    files = sources()
    pages = [Path(file) for file in files if file.endswith(".md")]
    wrong = [f"{page}: {fault} does not exist" for page in pages for fault in faults(page, files)]
    print("\n".join(wrong) or f"{len(pages)} pages: all links and source files exist")
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main())
