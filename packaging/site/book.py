#!/usr/bin/python3
"""Prepares the manual's pages for mdBook, runs that, and checks the site's links. Use `build`, which provides mdBook.

The table of contents follows docs/README.md: its headings, and the order of its links. Whatever the pages link to
outside `docs` is published below `repository/`, so that the site is complete at any address, and shows one version.
"""

import html
import os
import re
import shutil
import subprocess
import sys
import tempfile
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

HERE = Path(__file__).resolve().parent
DOCS = Path("docs")
INDEX = DOCS / "README.md"
SITE = Path("target/site")
# Code comes first, so that nothing inside it counts as a link.
CODE_OR_LINK = re.compile(r"^ *```.*?^ *```|`[^`]*`|\]\((?P<link>[^)\s]+)\)", re.MULTILINE | re.DOTALL)
IMAGES = {".png", ".svg"}


def target(page: Path, link: str | None) -> Path | None:
    """The file or folder that a link leads to, unless that is the page itself or another site."""
    if not link or link.startswith("#") or urlsplit(link).scheme:
        return None
    path = Path(os.path.normpath(page.parent / link.partition("#")[0]))
    if not path.exists() or path.parts[:1] == ("..",):
        sys.exit(f"{page}: {link} is not in the repository")
    return path


def targets(page: Path, text: str) -> list[Path]:
    return [path for match in CODE_OR_LINK.finditer(text) if (path := target(page, match["link"]))]


def place(path: Path) -> Path:
    """Where a file or folder of the repository goes among the book's sources."""
    if DOCS in path.parents:
        placed = path.relative_to(DOCS)
    else:
        # GitHub Pages leaves out hidden files.
        placed = Path("repository", *(name.lstrip(".") for name in path.parts))
    if path.is_dir():
        return placed / "files.html"
    if path.name == "README.md":
        return placed.with_name("index.md")
    if path.suffix in {".md", *IMAGES} or DOCS in path.parents:
        return placed
    # A browser would download a source file instead of showing it.
    return placed.with_name(f"{placed.name}.txt")


def address(origin: Path, to: Path) -> str:
    return os.path.relpath(place(to), place(origin).parent)


def relinked(page: Path) -> str:
    """A page with the links that it needs on the site."""

    def replace(match: re.Match[str]) -> str:
        if not (path := target(page, match["link"])):
            return match[0]
        _, separator, anchor = match["link"].partition("#")
        return f"]({address(page, path)}{separator}{anchor})"

    return CODE_OR_LINK.sub(replace, page.read_text())


def listing(folder: Path, files: list[Path]) -> str:
    items = ""
    for file in files:
        link = re.sub(r"\.md$", ".html", address(folder, file))
        items += f'<li><a href="{html.escape(link)}">{html.escape(str(file.relative_to(folder)))}</a></li>\n'
    name = html.escape(str(folder))
    head = f'<meta charset="utf-8"><meta name="viewport" content="width=device-width"><title>{name}</title>'
    return f'<!doctype html>\n<html lang="en">{head}\n<h1>{name}</h1>\n<ul>\n{items}</ul>\n</html>\n'


def copy_sources(sources: Path) -> list[Path]:
    """Copies the index and all that its links lead to, directly or not. Returns the pages among that."""
    # The loop appends to the list that it walks.
    found = [INDEX]
    for path in found:
        linked: list[Path] = []
        if path.is_dir():
            names = subprocess.check_output(["git", "ls-files", "-z", "--", path], text=True)
            linked = [Path(name) for name in names.split("\0") if name]
            content = listing(path, linked).encode()
        elif path.suffix == ".md":
            linked = targets(path, path.read_text())
            content = relinked(path).encode()
        else:
            content = path.read_bytes()
        copy = sources / place(path)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_bytes(content)
        found += [other for other in dict.fromkeys(linked) if other not in found]
    return [path for path in found if path.suffix == ".md"]


def entry(page: Path, prefix: str) -> str:
    title = re.search(r"^# (.+)", page.read_text(), re.MULTILINE)
    if not title:
        sys.exit(f"{page} has no title")
    return f"{prefix}[{title[1]}]({place(page)})\n"


def summary(pages: list[Path]) -> str:
    """The table of contents. A folder with an index of its own is one entry, with its other pages below it."""
    text, listed = entry(INDEX, ""), {INDEX}
    for part in INDEX.read_text().split("\n## ")[1:]:
        text += f"\n# {part.splitlines()[0]}\n\n"
        for page in targets(INDEX, part):
            if page not in pages or page in listed or DOCS not in page.parents:
                continue
            children = [other for other in pages if other.parent == page.parent and other != page]
            children = sorted(children) if page.name == "README.md" else []
            text += entry(page, "- ") + "".join(entry(child, "  - ") for child in children)
            listed |= {page, *children}
    others = sorted(set(pages) - listed, key=lambda page: (len(page.parts), page))
    if forgotten := [str(page) for page in others if DOCS in page.parents]:
        sys.exit(f"{INDEX} must link to {', '.join(forgotten)}")
    return text + "\n# From the repository\n\n" + "".join(entry(page, "- ") for page in others)


class Document(HTMLParser):
    """The links and anchors of a built page."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.links: list[str] = []
        self.anchors: set[str] = set()
        self.feed(path.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.links += [value for name, value in attrs if name in ("href", "src") and value and tag != "base"]
        self.anchors |= {value for name, value in attrs if name == "id" and value}


def check_links(site: Path) -> None:
    """Exits unless each link within the site leads to a file, and to an anchor that it has."""
    documents = {path: Document(path) for path in site.rglob("*.html")}
    broken, count = [], 0
    for path, document in documents.items():
        for url in map(urlsplit, document.links):
            if url.scheme:
                continue
            count += 1
            to = Path(os.path.normpath(path.parent / unquote(url.path))) if url.path else path
            has_anchor = not url.fragment or (to in documents and unquote(url.fragment) in documents[to].anchors)
            if not (to.is_file() and site in to.parents and has_anchor):
                broken.append(f"{path}: {url.geturl()} does not exist")
    if broken:
        sys.exit("\n".join(broken))
    print(f"{site}/index.html: {len(documents)} pages, and all of their {count} links within the site work")


def main() -> None:
    os.chdir(HERE.parent.parent)
    with tempfile.TemporaryDirectory() as directory:
        book = Path(directory)
        pages = copy_sources(book / "src")
        (book / "src/SUMMARY.md").write_text(summary(pages))
        for name in ("book.toml", "site.css"):
            shutil.copy(HERE / name, book)
        subprocess.run(["mdbook", "build", "--dest-dir", SITE.resolve(), book], check=True)
    check_links(SITE)


if __name__ == "__main__":
    main()
