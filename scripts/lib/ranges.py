"""Checks the version ranges of the published crates' dependencies.

A requirement such as `0.8` admits only compatible versions. A range such as `>=0.32, <0.44` admits several incompatible
ones, and a new project gets the newest. So it must end right after the version in Cargo.lock, which the tests compile.

    ranges.py check     fails if a range admits more
    ranges.py oldest    prints the name and the lower end of each range, for scripts/check-packages
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
from collections.abc import Iterator

from api import Json

RANGE = re.compile(r">=([\d.]+), <([\d.]+)")


def numbers(version: str) -> tuple[int, int, int]:
    major, minor, patch = (*map(int, re.split("[-+]", version)[0].split(".")), 0, 0)[:3]
    return major, minor, patch


def next_incompatible(version: str) -> tuple[int, int, int]:
    major, minor, patch = numbers(version)
    if major > 0:
        return major + 1, 0, 0
    return (0, minor + 1, 0) if minor > 0 else (0, 0, patch + 1)


def problem(requirement: str, locked: str) -> str | None:
    if requirement[0] in "^~=":
        return None
    ends = RANGE.fullmatch(requirement)
    if ends is None:
        return "write a version, or a range with both ends"
    if numbers(ends[2]) > next_incompatible(locked):
        return f"it admits incompatible versions after {locked}, which no check has compiled"
    return None


def requirements(metadata: Json) -> Iterator[tuple[str, str, str]]:
    """Yields the name, the requirement and the locked version of each dependency that users get."""
    packages = {package["id"]: package for package in metadata["packages"]}
    for node in metadata["resolve"]["nodes"]:
        crate = packages[node["id"]]
        if node["id"] not in metadata["workspace_members"] or crate["publish"] == []:
            continue
        locked = {packages[it]["name"]: packages[it]["version"] for it in node["dependencies"]}
        for dependency in crate["dependencies"]:
            if dependency["kind"] != "dev":
                yield dependency["name"], dependency["req"], locked[dependency["name"]]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", choices=["check", "oldest"])
    command = parser.parse_args().command
    metadata = subprocess.check_output(["cargo", "metadata", "--locked", "--all-features", "--format-version=1"])
    status = 0
    for name, requirement, locked in sorted(set(requirements(json.loads(metadata)))):
        if command == "oldest" and (ends := RANGE.fullmatch(requirement)):
            print(name, ".".join(map(str, numbers(ends[1]))))
        if command == "check" and (why := problem(requirement, locked)):
            print(f'error: {name} = "{requirement}": {why}', file=sys.stderr)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
