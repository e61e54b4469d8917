"""Selects the public names that documents show."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator

from api import Name
from pages import BLOCK, SPAN_OR_COMMENT, blank

STRING_OR_COMMENT = re.compile(r'"(?:\\.|[^"\\])*"|//.*')
# Not a part of a header, a flag, a URL or a template.
PATH = re.compile(r"(?<![\w/-])[A-Za-z]\w*(?:::[A-Za-z_]\w*)*(?![\w/}-])")
# Commands, SQL and messages begin with two words.
WORDS = re.compile(r"(?!use |impl |dyn )[\w-]+ [\w-]")


def uncompiled_code(page: str) -> Iterator[str]:
    """Yields the Rust of a page that blocks.py does not compile: that of the prose, and the excerpts."""
    for span in SPAN_OR_COMMENT.finditer(blank(BLOCK, page)):
        if span[1] and not WORDS.match(code := span[0].strip("`")):
            yield code
    yield from (block for block in rust_blocks(page) if block.startswith("// From "))


def rust_blocks(page: str) -> Iterator[str]:
    for block in BLOCK.finditer(page):
        fence, _, code = block[0].partition("\n")
        if "rust" in fence:
            yield code


def rank(name: Name) -> tuple[list[int], str]:
    """Puts the path first that is least likely to change: the one in the item's own module of `postrider`."""
    crate, *rest = name.path.split("::")
    module = rest[0] if rest else ""
    is_at_home = any(word.endswith(module) for word in name.definition.split("::")[:2])
    is_at_root = not module.islower()
    return [crate != "postrider", module == "prelude", len(name.features), not is_at_home, is_at_root, len(rest)], name.path


class Index:
    def __init__(self, names: Iterable[Name]) -> None:
        self.endings: dict[str, dict[str, Name]] = defaultdict(dict)
        for name in sorted(names, key=rank):
            words = name.path.removesuffix("()").split("::")
            for start in range(len(words)):
                self.endings["::".join(words[start:])].setdefault(name.definition, name)

    def shown_by(self, code: str, page: str) -> Iterator[Name]:
        """Yields each item that a piece of code may mean. `Worker::store` means one, and `store` all with that name."""
        for path in PATH.findall(STRING_OR_COMMENT.sub("", code)):
            words = path.split("::")
            if path not in self.endings and words[0][0].isupper():
                # An item of a trait, on a type of the reader.
                yield from self.ending_with(words[-1], page)
            for end in range(len(words)):
                yield from self.ending_with("::".join(words[: end + 1]), page)

    def ending_with(self, path: str, page: str) -> Iterator[Name]:
        # A hundred types have this function, and documents show it only with its type.
        if path == "new":
            return
        for name in self.endings.get(path, {}).values():
            crate = name.path.partition("::")[0]
            # A word such as `store` is too common to mean an item of a crate that its page never names.
            if "::" in path or not path.islower() or crate in page or crate.replace("_", "-") in page:
                yield name
