"""Records the names that the documents of a release show, and checks that they still exist.

Besides Rust paths, there are `CRATE/FEATURE`, `$VARIABLE`, `#[OPTION]` of a derive, and `CRATE@FOLDER` for a dependency
with a `path`. In a list, each name is followed by the features that it needs.
"""

import argparse
import gc
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import api
import breaks
from api import Features, Json, Name
from breaks import Entry
from shown import Index, rust_blocks, uncompiled_code

Names = dict[str, Features]

IN_PROSE = "names.txt"
# The compiler finds out whether these exist. But it has all features, so it cannot tell which a program needs.
IN_BLOCKS = "names_in_blocks.txt"

TEST_OR_COMMENT = re.compile(r"^#\[cfg\(test\)\]\nmod \w+ \{.*|^ *(?://|#\[doc)[^\n]*", re.MULTILINE | re.DOTALL)


def has_derives(crate: Json) -> bool:
    return any("proc-macro" in target["kind"] for target in crate["targets"])


def other_names(crate: Json) -> Iterator[tuple[str, str]]:
    """Yields each name of a crate that rustdoc lacks, with a pattern for the documents that show it."""
    name, folder = crate["name"], Path(crate["manifest_path"]).parent
    place = folder.relative_to(Path.cwd())
    yield f"{name}@{place}", rf'(path = "|--path )\.\./postrider/{place}(?![\w-])'
    for feature in crate["features"]:
        yield f"{name}/{feature}", rf'[`"]{feature}[`"]'
    source = "".join(TEST_OR_COMMENT.sub("", file.read_text(encoding="utf-8")) for file in folder.glob("src/**/*.rs"))
    for variable in re.findall(r'"(POSTRIDER_\w+)"', source):
        yield f"${variable}", rf"\b{variable}\b"
    if has_derives(crate):
        for option in re.findall(r'"([a-z_]+)"', source):
            yield f"#[{option}]", rf"`{option}(`| =)|#\[\w+\(.*\b{option}\b"


def record(crates: list[Json], rustdoc: Path, pages: list[str], folder: Path) -> None:
    text, blocks = "\n".join(pages), "".join(block for page in pages for block in rust_blocks(page))
    # The others serve these. Their items count where these export them, but not as the whole crates of `reexports`.
    named = [
        crate
        for crate in crates
        if re.search(rf"\b{crate['name']}(?![\w-])", text) or f"{crate['name'].replace('-', '_')}::" in blocks
    ]
    roots = {crate["name"].replace("-", "_") for crate in named}
    names = [name for name in api.rust_names(crates, rustdoc) if name.path.partition("::")[0] in roots]
    index = Index(name for name in names if not re.search(r"::reexports::\w+::", name.path))
    in_prose = {name for page in pages for code in uncompiled_code(page) for name in index.shown_by(code, page)}
    in_blocks = {name for page in pages for code in rust_blocks(page) for name in index.shown_by(code, page)}
    for crate in named + list(filter(has_derives, crates)):
        in_prose |= {Name(name, name, frozenset()) for name, pattern in other_names(crate) if re.search(pattern, text)}
    write(folder / IN_PROSE, in_prose)
    write(folder / IN_BLOCKS, in_blocks - in_prose)


def by_path(names: Iterable[Name]) -> Names:
    """A trait and its derive have the same path. It needs only the features that both need."""
    found: Names = {}
    for name in names:
        found[name.path] = found.get(name.path, name.features) & name.features
    return found


def write(file: Path, names: set[Name]) -> None:
    lines = (" ".join([path, *sorted(features)]) + "\n" for path, features in sorted(by_path(names).items()))
    file.write_text("".join(lines), encoding="utf-8")


def read(file: Path) -> Names:
    return {words[0]: frozenset(words[1:]) for words in map(str.split, file.read_text(encoding="utf-8").splitlines())}


def covered(subject: str, names: Names) -> set[str]:
    """Returns the names that an entry means. It may omit the parentheses of a function."""
    exact = {name for name in names if f"::{subject}::" in f"::{name}::"}
    return exact or {name for name in names if f"::{name}".endswith(f"::{subject}()")}


def missing_names(released: Names, current: Names, entries: list[Entry]) -> Iterator[str]:
    gone = released.keys() - current.keys()
    listed: set[str] = set()
    for entry in (entry for entry in entries if entry.kind == "name"):
        meant = covered(entry.subject, released)
        listed |= meant
        if not meant:
            yield entry.problem(f"{IN_PROSE} of the release has no `{entry.subject}`; correct or delete this entry")
        elif kept := meant - gone:
            yield entry.problem(f"`{min(kept)}` still exists; delete this entry, or give more of its path")
    if unlisted := gone - listed:
        outermost = sorted(name for name in unlisted if not any(name.startswith(f"{outer}::") for outer in unlisted))
        what = "the documents of the last release show names that are now gone or hidden"
        yield breaks.unlisted(what, "\n".join(f"name {name}" for name in outermost))


def new_features(released: Names, current: Names, entries: list[Entry]) -> Iterator[str]:
    needed: dict[str, str] = {}
    for name in sorted(released.keys() & current.keys()):
        for choice in current[name]:
            if not any(set(earlier.split("|")) <= set(choice.split("|")) for earlier in released[name]):
                needed.setdefault(choice, name)
    listed = {entry.subject: entry for entry in entries if entry.kind == "feature"}
    for feature in sorted(listed.keys() - needed.keys()):
        yield listed[feature].problem(f"no documented name newly needs the feature `{feature}`; correct or delete this entry")
    for feature in sorted(needed.keys() - listed.keys()):
        yield breaks.unlisted(f"`{needed[feature]}` now needs a feature", f"feature {feature}")


def problems(crates: list[Json], rustdoc: Path, folder: Path) -> list[str]:
    current = by_path(api.rust_names(crates, rustdoc))
    current |= {name: frozenset() for crate in crates for name, _ in other_names(crate)}
    in_prose, entries = read(folder / IN_PROSE), breaks.read()
    return [*missing_names(in_prose, current, entries), *new_features(in_prose | read(folder / IN_BLOCKS), current, entries)]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rustdoc", type=Path, help="the folder with the JSON of rustdoc")
    parser.add_argument("lists", type=Path, help="the folder with the lists of the release")
    parser.add_argument("--record", type=Path, metavar="FOLDER", help="write the lists, for the documents in this folder")
    arguments = parser.parse_args()
    # The collector would walk the JSON of rustdoc again and again, for most of the time.
    gc.disable()
    if not arguments.record:
        return breaks.report(problems(api.published(), arguments.rustdoc, arguments.lists))
    pages = [page.read_text(encoding="utf-8") for page in arguments.record.rglob("*.md")]
    record(api.published(), arguments.rustdoc, pages, arguments.lists)
    return 0


if __name__ == "__main__":
    sys.exit(main())
