"""Keeps compiled dependencies in the user's cache directory, for checkouts without any; see .ci/run.

The crates of this repository are never kept, so each run compiles them. Cargo checks the
fingerprint of each restored crate, and compiles it again if its version, features or flags differ.
"""

from __future__ import annotations

import argparse
import fcntl
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LOCK_FILES = [ROOT / "Cargo.lock", *ROOT.glob("dev/benches/*/Cargo.lock")]
FROM_REGISTRY = re.compile(r'^name = "(.*)"\nversion = .*\nsource = "registry', re.MULTILINE)

# Crates that are no longer used stay in the cache until it exceeds this size and starts anew.
MAX_BYTES = 12 << 30


def files_below(folder: Path) -> Iterator[Path]:
    return (path for path in folder.rglob("*") if path.is_file())


def compiled(target: Path, packages: set[str]) -> Iterator[Path]:
    """Yields the files of these packages. Each fingerprint comes after the files it vouches for."""
    for profile in (*target.glob("debug"), *target.glob("*/debug"), *target.glob("*/*/debug")):
        units = [
            unit for unit in profile.glob(".fingerprint/*") if unit.name.rsplit("-", 1)[0] in packages
        ]
        hashes = {unit.name.rsplit("-", 1)[1] for unit in units}
        for file in profile.glob("deps/*-*"):
            if file.name.rsplit("-", 1)[1].split(".")[0] in hashes:
                yield file
        for unit in units:
            yield from files_below(profile / "build" / unit.name)
            yield from files_below(unit)


def copy(source: Path, destination: Path, packages: set[str]) -> None:
    """Keeps the times of the files, which Cargo compares."""
    for file in compiled(source, packages):
        copied = destination / file.relative_to(source)
        if not copied.exists() or copied.stat().st_mtime_ns != file.stat().st_mtime_ns:
            copied.parent.mkdir(parents=True, exist_ok=True)
            # Renamed at the end, so that an interrupted run leaves no half of a file.
            os.replace(shutil.copy2(file, destination / "incomplete"), copied)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", choices=["restore", "save"])
    command = parser.parse_args().command
    target = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
    toolchain = subprocess.check_output(["rustc", "--version"], text=True).split()[1]
    home = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "postrider"
    cache = home / f"dependencies-{toolchain}"
    packages = {name for file in LOCK_FILES for name in FROM_REGISTRY.findall(file.read_text())}
    home.mkdir(parents=True, exist_ok=True)
    # Several checkouts share the cache.
    with (home / "dependencies.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if command == "save":
            if sum(file.stat().st_size for file in files_below(cache)) > MAX_BYTES:
                shutil.rmtree(cache)
            copy(target, cache, packages)
        elif not any(target.glob("*")):
            copy(cache, target, packages)


if __name__ == "__main__":
    main()
