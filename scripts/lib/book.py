"""A preprocessor of mdBook that appends the files to which the manual links, such as sources and the README.

Pages link to them by relative paths, which would lead out of the book, and the repository has no public URL.
"""

import json
import posixpath
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

from pages import is_in_manual, relative_links, repository_files

Item = dict[str, Any]

TITLE = "Files of the repository"


class Appendix:
    def __init__(self, root: Path, files: list[str]) -> None:
        self.root = root
        self.files = files
        self.pages: dict[str, str] = {}

    def relink(self, page: str, text: str) -> str:
        """Returns the text with links that work in the book, and adds their targets."""
        folder = posixpath.dirname(self.location(page)) or "."
        for link in reversed(list(relative_links(page, text))):
            if not is_in_manual(link.path) and link.path not in self.pages:
                # Reserved first, because pages link to each other.
                self.pages[link.path] = ""
                self.pages[link.path] = self.render(link.path, linked_from=page)
            url = quote(posixpath.relpath(self.location(link.path), folder))
            text = text[: link.start] + url + (f"#{link.anchor}" if link.anchor else "") + text[link.end :]
        return text

    @staticmethod
    def location(path: str) -> str:
        if is_in_manual(path):
            return path.removeprefix("docs/")
        return f"repository/{path.removesuffix('.md')}.md"

    def render(self, path: str, linked_from: str) -> str:
        if path not in self.files:
            names = [name for name in self.files if Path(name).is_relative_to(path)]
            if not names:
                sys.exit(f"{linked_from}: {path} is not in the repository")
            return listing(path, "text", "\n".join(names))
        try:
            text = (self.root / path).read_text("utf-8")
        except UnicodeDecodeError:
            sys.exit(f"{linked_from}: the book cannot show {path}, which is not text; move it to docs/images")
        if path.endswith(".md"):
            return self.relink(path, text)
        return listing(path, Path(path).suffix[1:] or "text", text)

    def item(self) -> Item:
        files = [chapter(path, self.location(path), text, []) for path, text in sorted(self.pages.items())]
        links = "".join(f"- [`{path}`](../{quote(self.location(path))})\n" for path in sorted(self.pages))
        text = f"# {TITLE}\n\nCopies of the files to which the manual links. The search leaves them out.\n\n{links}"
        return chapter(TITLE, "repository/index.md", text, files)


def listing(title: str, language: str, text: str) -> str:
    fence = "`" + max(re.findall("``+", text), default="``")
    return f"# `{title}`\n\n{fence}{language}\n{text.rstrip()}\n{fence}\n"


def chapter(name: str, path: str, text: str, children: list[Item]) -> Item:
    # mdBook nests and folds the sidebar by the length of the number, which book.toml hides.
    number = [0] if children else [0, 0]
    place = {"path": path, "source_path": path, "number": number, "parent_names": []}
    return {"Chapter": {"name": name, "content": text, "sub_items": children, **place}}


def chapters(items: list[Item]) -> Iterator[Item]:
    for item in items:
        if "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def main() -> None:
    if sys.argv[1:2] == ["supports"]:
        return
    context, book = json.load(sys.stdin.buffer)
    root = Path(context["root"])
    appendix = Appendix(root, repository_files(root))
    for page in chapters(book["items"]):
        page["content"] = appendix.relink(f"docs/{page['path']}", page["content"])
    book["items"].append(appendix.item())
    json.dump(book, sys.stdout)


if __name__ == "__main__":
    main()
