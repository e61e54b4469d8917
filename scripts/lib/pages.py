"""Finds the links and anchors of Markdown pages, for links.py and book.py."""

import posixpath
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

SUMMARY = "docs/SUMMARY.md"

BLOCK = re.compile(r"^ *(`{3,}|~{3,})[^`\n]*\n.*?^ *\1[`~]* *$", re.MULTILINE | re.DOTALL)
SPAN_OR_COMMENT = re.compile(r"(?<!`)(`+)(?!`)(?:(?!\n\n).)+?(?<!`)\1(?!`)|<!--.*?-->", re.DOTALL)
# What precedes a URL: an inline link, the definition of a reference, or an attribute of HTML.
URL = re.compile(r'(?:\]\(\s*|^ *\[[^]^\n]+\]: +|\b(?:href|src|srcset)=")<?([^\s)">]+)', re.MULTILINE)
ABSOLUTE = re.compile(r"[a-z][a-z0-9+.-]*:|//", re.IGNORECASE)
HEADING = re.compile(r"^#{1,6} +(.+?)(?: +#+)? *$", re.MULTILINE)


class Link(NamedTuple):
    """A link to `path`, from the root of the repository. Its URL is `text[start:end]`."""

    path: str
    anchor: str
    start: int
    end: int


def repository_files(root: Path) -> list[str]:
    """Returns the files that Git does not ignore, also those that are not committed yet."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, cwd=root, encoding="utf-8").split("\0")
    return sorted({name for name in names if (root / name).is_file()})


def is_in_manual(path: str) -> bool:
    """Returns whether mdBook renders or copies the file. It makes no page of the summary."""
    return path.startswith("docs/") and path != SUMMARY and not f"{path}/".startswith("docs/tests/")


def relative_links(page: str, text: str) -> Iterator[Link]:
    for match in URL.finditer(blank(SPAN_OR_COMMENT, blank(BLOCK, text))):
        if not ABSOLUTE.match(match[1]):
            target, _, anchor = map(unquote, match[1].partition("#"))
            path = posixpath.normpath(posixpath.join(posixpath.dirname(page), target)) if target else page
            yield Link(path, anchor, *match.span(1))


def anchors(text: str) -> set[str]:
    """Returns the anchors that GitHub and mdBook give to the headings."""
    found: set[str] = set()
    for heading in HEADING.findall(blank(BLOCK, text)):
        name = re.sub(r"\]\([^)]*\)|[^\w -]", "", heading).lower().replace(" ", "-")
        anchor, repetitions = name, 0
        while anchor in found:
            repetitions += 1
            anchor = f"{name}-{repetitions}"
        found.add(anchor)
    return found


def blank(pattern: re.Pattern[str], text: str) -> str:
    """Replaces each match by spaces, so that all other text keeps its position."""
    return pattern.sub(lambda match: re.sub(".", " ", match[0]), text)
