"""Compares the API of the published crates with that of a release; see scripts/check-api.

cargo-semver-checks compares the items that a crate defines. It does not follow re-exports of
other crates, of which `postrider` consists, and rustdoc's output has no features. This program
compares those.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Json = dict[str, Any]


def published(metadata: bytes) -> list[Json]:
    return [crate for crate in json.loads(metadata)["packages"] if crate["publish"] != []]


def rustdoc_file(folder: Path, crate: Json) -> Path:
    return folder / f"{crate['name'].replace('-', '_')}.json"


def has_library(crate: Json) -> bool:
    return any("lib" in target["kind"] for target in crate["targets"])


def paths(index: Json, module: int, prefix: str) -> Iterator[str]:
    """Yields the public paths below a module."""
    for child in index[str(module)]["inner"]["module"]["items"]:
        item = index[str(child)]
        if item["visibility"] != "public":
            continue
        named = item["inner"].get("use", item)
        is_module = "module" in index.get(str(named["id"]), {}).get("inner", {})
        if named.get("is_glob") and is_module:
            yield from paths(index, named["id"], prefix)
        elif named.get("is_glob"):
            yield f"{prefix}::* from {named['source']}"
        else:
            path = f"{prefix}::{named['name']}"
            yield path
            if is_module:
                yield from paths(index, named["id"], path)


def names(folder: Path) -> Iterator[str]:
    for crate in published((folder / "metadata.json").read_bytes()):
        name, features = crate["name"], crate["features"]
        yield f"crate {name}"
        yield from (f"feature {name}/{feature}" for feature in features)
        yield from (f"default feature {name}/{feature}" for feature in features.get("default", []))
        if has_library(crate):
            rustdoc = json.loads(rustdoc_file(folder, crate).read_bytes())
            yield from paths(rustdoc["index"], rustdoc["root"], name)


def is_compatible(released: Path, current: Path) -> bool:
    problems = [f"{name} is gone" for name in sorted(set(names(released)) - set(names(current)))]
    for crate in filter(has_library, published((released / "metadata.json").read_bytes())):
        command = ["cargo", "semver-checks", "--release-type=minor"]
        command.append(f"--baseline-rustdoc={rustdoc_file(released, crate)}")
        command.append(f"--current-rustdoc={rustdoc_file(current, crate)}")
        print(crate["name"], flush=True)
        if subprocess.run(command, check=False).returncode != 0:
            problems.append(f"{crate['name']} breaks programs; see above")
    for problem in problems:
        print(f"error: {problem}", file=sys.stderr)
    return not problems


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("published", help="print the names of the published crates")
    commands.add_parser("compare").add_argument("folders", nargs=2, type=Path)
    arguments = parser.parse_args()
    if arguments.command == "compare":
        return 0 if is_compatible(*arguments.folders) else 1
    metadata = subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"])
    print("\n".join(crate["name"] for crate in published(metadata)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
