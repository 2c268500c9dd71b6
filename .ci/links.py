#!/usr/bin/python3
"""Every relative link and anchor in the documentation leads somewhere, and every source file that it names exists. So
does every page and anchor that a source or an alert rule names. Every page of the manual is in an index,
from which the site takes its table of contents."""

import os
import re
import sys
from fnmatch import fnmatch
from pathlib import Path, PurePosixPath

FENCE = re.compile(r"^(```+).*?^\1", re.MULTILINE | re.DOTALL)
LINK = re.compile(r"\]\(([^)\s]+)\)")
SOURCE = re.compile(r"[\w.*/{},-]*\w[\w*}-]*\.(?:rs|py|sh|tcl|c|toml|json|jsonl)\b")
MADE = {".git", "target", "corpus", "artifacts", "node_modules", "__pycache__"}
# Files that are made elsewhere.
READERS = {
    "FIRST-EPOCH.json",
    "app.py",
    "manage.py",
    "settings.py",
    "shop.py",
    "sqlite3.c",
    "quire.json",
    "quire.toml",
    "users.json",
}
SOURCE_FOLDER = re.compile(r"`((?:\w+/src|tests|docs)(?:/[\w-]+)+)/?`")
# A decision may be named by its number alone. An anchor in capitals is a placeholder.
PAGE = re.compile(r"\b(docs/(?:[\w/-]+\.(?:md|json|svg)|decisions/\d{4}))(?:#([a-z0-9-]+))?")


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


def missing_pages(text: str) -> list[str]:
    """The pages and anchors that a text names by their path in the repository, and that don't exist."""
    found = []
    for match in PAGE.finditer(text):
        path, anchor = match.groups()
        page = Path(path) if "." in path else next(Path().glob(f"{path}-*.md"), Path(path))
        if not page.exists() or (anchor and anchor not in anchors(page)):
            found.append(match[0])
    return found


def unlisted_pages() -> list[str]:
    """Each page belongs in the README of its folder, or else in that of `docs`. So does the README of a folder."""
    found = []
    for page in sorted(Path("docs").rglob("*.md")):
        index = page.with_name("README.md")
        if index == page or not index.exists():
            index = Path("docs/README.md")
        listed = {index.parent / link.partition("#")[0] for link in LINK.findall(index.read_text())}
        if page != index and page not in listed:
            found.append(f"{index}: add a link to {page}")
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
    for file in filter(os.path.isfile, files):
        text = Path(file).read_text(errors="replace")
        wrong += [f"{file}: {name} does not exist" for name in missing_pages(text)]
    wrong += unlisted_pages()
    print("\n".join(wrong) or f"{len(pages)} pages: all links, source files and named pages exist")
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main())
