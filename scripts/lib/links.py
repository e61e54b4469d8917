"""Checks the relative links of all Markdown, the pages that other files name, and the contents of the book.

Usage: python3 scripts/lib/links.py
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from pages import SUMMARY, Link, anchors, is_in_manual, relative_links, repository_files

# The first alternative skips the pages of other projects.
MENTION = re.compile(r"https?://\S+|\b(docs/[\w/-]+\.md)\b(?:#([\w-]+))?")
# It names missing pages on purpose.
OWN_TESTS = "scripts/lib/test_pages.py"


def mentions(text: str) -> Iterator[Link]:
    return (Link(match[1], match[2] or "", *match.span()) for match in MENTION.finditer(text) if match[1])


def problems(files: dict[str, str]) -> Iterator[str]:
    """Describes each broken link and unlisted page. `files` has the text of each path."""
    folders = {str(folder) for name in files for folder in PurePosixPath(name).parents}
    pages = {name: anchors(text) for name, text in files.items() if name.endswith(".md")}
    for name, text in files.items():
        for link in relative_links(name, text) if name in pages else mentions(text):
            line = text.count("\n", 0, link.start) + 1
            if link.path not in files and link.path not in folders:
                yield f"{name}:{line}: {link.path} is not in the repository"
            elif link.anchor and link.anchor not in pages.get(link.path, ()):
                yield f"{name}:{line}: {link.path} has no heading #{link.anchor}"

    listed = {link.path for link in relative_links(SUMMARY, files.get(SUMMARY, ""))}
    yield from (f"{page}: add this page to {SUMMARY}" for page in pages if is_in_manual(page) and page not in listed)


def main() -> None:
    root = Path(__file__).resolve().parents[2]
    files = {name: (root / name).read_text("utf-8", errors="replace") for name in repository_files(root)}
    files[OWN_TESTS] = ""
    if found := list(problems(files)):
        sys.exit("\n".join(found))


if __name__ == "__main__":
    main()
