#!/usr/bin/env python3
"""Builds the manual as a searchable site with mdBook, and checks the site's links.

Usage: scripts/build_site.py OUTPUT

The table of contents is that of docs/README.md. Other files of the repository that a page links to become part of the site.
"""

import re
import shutil
import subprocess
import sys
import tempfile
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parent.parent
INDEX = ROOT / "docs/README.md"
LINK = re.compile(r"\[([^\]]*)\]\(([^)\s]+)\)")
INDEX_ROW = re.compile(r"\| " + LINK.pattern)
# The exit code that scripts/test.sh reports as a skip.
SKIPPED = 75
CONFIGURATION = """
[book]
title = "Trireme"

[build]
create-missing = false
# The default preprocessors rename README pages without updating the links to them.
use-default-preprocessors = false

[output.html]
no-section-label = true
print.enable = false
smart-punctuation = false
"""


def resolve(page: Path, link: str) -> Path | None:
    """Returns the file that a link refers to, or None if it is on another site."""
    url = urlsplit(link)
    if url.scheme:
        return None
    return (page.parent / unquote(url.path)).resolve() if url.path else page


def linked_files() -> set[Path]:
    """Returns the files that can be reached from the index."""
    found = {INDEX}
    unread = [INDEX]
    while unread:
        page = unread.pop()
        for _, link in LINK.findall(page.read_text()):
            target = resolve(page, link)
            if target and target.is_file() and target not in found:
                found.add(target)
                if target.suffix == ".md":
                    unread.append(target)
    return found


def table_of_contents(files: set[Path]) -> str:
    """Returns mdBook's SUMMARY.md. It must list every Markdown file, or links to that file would break."""
    lines = [f"[Introduction]({INDEX.relative_to(ROOT)})"]
    unlisted = {file for file in files if file.suffix == ".md"} - {INDEX}
    for line in INDEX.read_text().splitlines():
        if line.startswith("## "):
            lines.append(line[1:])
        elif (entry := INDEX_ROW.match(line)) and (page := resolve(INDEX, entry[2])):
            lines.append(f"- [{entry[1]}]({page.relative_to(ROOT)})")
            unlisted.discard(page)

    lines.append("# Other pages")
    for page in sorted(unlisted):
        title = page.read_text().partition("\n")[0].removeprefix("# ")
        lines.append(f"- [{title}]({page.relative_to(ROOT)})")
    return "\n\n".join(lines) + "\n"


def build(output: Path) -> None:
    files = linked_files()
    with tempfile.TemporaryDirectory() as directory:
        book = Path(directory)
        for file in files:
            copy = book / "src" / file.relative_to(ROOT)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, copy)
        (book / "src/SUMMARY.md").write_text(table_of_contents(files))
        (book / "book.toml").write_text(CONFIGURATION)
        subprocess.run(["mdbook", "build", "--dest-dir", output, book], check=True)

    # mdBook copies the first page to the root of the site, where its relative links would break.
    (output / "index.html").write_text('<meta http-equiv="refresh" content="0; url=docs/README.html">\n')


class HtmlPage(HTMLParser):
    """The anchors and the links of a built page."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: list[str] = []
        self.feed(file.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and (tag, name) in (("a", "href"), ("img", "src")):
                self.links.append(value)


def broken_links(site: Path) -> list[str]:
    pages = {file: HtmlPage(file) for file in site.rglob("*.html")}
    broken = []
    for file, page in sorted(pages.items()):
        for link in page.links:
            target = resolve(file, link)
            if target is None:
                continue
            anchor = unquote(urlsplit(link).fragment)
            lacks_anchor = anchor and target in pages and anchor not in pages[target].anchors
            if lacks_anchor or not target.is_file():
                broken.append(f"{file.relative_to(site)}: {link}")
    return broken


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit("usage: scripts/build_site.py OUTPUT")
    if not shutil.which("mdbook"):
        print("site: skipped, because mdbook is not installed; scripts/peers.sh site downloads it on x86-64")
        sys.exit(SKIPPED)

    output = Path(sys.argv[1]).resolve()
    build(output)
    if broken := broken_links(output):
        sys.exit("\n".join(["site: these links are broken:", *broken]))
    print(f"site: open {output / 'index.html'}")


if __name__ == "__main__":
    main()
