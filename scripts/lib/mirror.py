"""Runs a command in a copy of this checkout that keeps its build folder; see .ci/run.

Cargo compares the times of files, and rustc discards its incremental results if the folder changes. So a new
checkout would compile everything. The copy has a fixed place, where only the files that differ are written.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

# Cargo deletes nothing, so `prune` deletes a build folder that exceeds this size.
MAX_BYTES = 50 << 30


def environment() -> dict[str, str]:
    """Omits the variables that would lead Git or Cargo back to the original, as in a hook."""
    of_git = subprocess.check_output(["git", "rev-parse", "--local-env-vars"], text=True).split()
    omitted = {*of_git, "CARGO_TARGET_DIR", "CARGO_BUILD_TARGET_DIR", "CARGO_BUILD_BUILD_DIR"}
    return {name: value for name, value in os.environ.items() if name not in omitted}


def git(folder: Path, *arguments: str, **variables: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=folder, env=environment() | variables, text=True).strip()


def update(original: Path, copy: Path) -> None:
    """Gives `copy` the history and the files of `original`, with its uncommitted changes."""
    copy.mkdir(parents=True, exist_ok=True)
    git(copy, "init", "--quiet")
    # An interrupted run can leave it behind.
    (copy / ".git/index.lock").unlink(missing_ok=True)
    git(copy, "fetch", "--quiet", "--update-shallow", str(original), "HEAD")
    git(copy, "update-ref", "--no-deref", "HEAD", "FETCH_HEAD")
    with tempfile.TemporaryDirectory() as scratch:
        snapshot = {"GIT_DIR": f"{copy}/.git", "GIT_WORK_TREE": str(original), "GIT_INDEX_FILE": f"{scratch}/index"}
        git(original, "read-tree", "HEAD", **snapshot)
        git(original, "add", "--all", **snapshot)
        tree = git(original, "write-tree", **snapshot)
    # Otherwise Git would write all files of a cache that was restored from an archive.
    git(copy, "update-index", "-q", "--refresh")
    git(copy, "read-tree", "--reset", "-u", tree)
    git(copy, "clean", "--quiet", "-ffdx", "--exclude=/target")


def prune(target: Path, max_bytes: int = MAX_BYTES) -> None:
    """Deletes the files of earlier tests, and a build that is too large or cannot be trusted."""
    shutil.rmtree(target / "tmp", ignore_errors=True)
    # Many files have several links.
    files = {stat.st_ino: stat for stat in map(Path.lstat, target.rglob("*"))}.values()
    # After the clock was set back, Cargo would take changed sources for older than their results.
    is_ahead = any(file.st_mtime > time.time() for file in files)
    if is_ahead or sum(file.st_size for file in files) > max_bytes:
        print(f"deleting {target}, which is {'ahead of the clock' if is_ahead else 'too large'}", flush=True)
        shutil.rmtree(target)
    # Cargo creates it only when it compiles a test.
    (target / "tmp").mkdir(parents=True, exist_ok=True)


def main() -> int:
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").resolve() / "postrider"
    cache.mkdir(parents=True, exist_ok=True)
    copy = cache / "ci"
    print(f"running in {copy}, after any other run there", flush=True)
    with (cache / "ci.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        prune(copy / "target")
        update(ROOT, copy)
        # Not `subprocess.call`, which after Ctrl-C would kill the command before it has stopped its servers.
        return subprocess.Popen(sys.argv[1:], cwd=copy, env=environment()).wait()


if __name__ == "__main__":
    sys.exit(main())
