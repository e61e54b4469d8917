import contextlib
import io
import os
import tempfile
import time
import unittest
from pathlib import Path
from unittest import mock

from mirror import git, prune, update


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def read(folder):
    files = (path.relative_to(folder) for path in folder.rglob("*") if path.is_file())
    return {str(file): (folder / file).read_text() for file in files if file.parts[0] != ".git"}


class Mirror(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory(prefix="with space")
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)
        self.copy = self.folder / "copy"

    def checkout(self, name, files):
        folder = self.folder / name
        write(folder, files)
        git(folder, "init", "--quiet")
        git(folder, "add", "--all", "--force")
        git(folder, "-c", "user.name=test", "-c", "user.email=test@example.org", "commit", "--no-gpg-sign", "-m", name)
        return folder

    def test_only_the_build_remains_of_an_earlier_run(self):
        common = {".gitignore": "*.log", "tracked.log": "1", "damaged": "1"}
        update(self.checkout("first", common | {"changed": "1", "removed": "1"}), self.copy)
        write(self.copy, {"damaged": "2", "left.log": "", "a/target/left": "", "target/built": ""})
        second = self.checkout("second", common | {"changed": "2"})
        update(second, self.copy)
        self.assertEqual(read(self.copy), read(second) | {"target/built": ""})
        self.assertEqual(git(self.copy, "log"), git(second, "log"))

    def test_only_changed_files_get_a_new_time(self):
        update(self.checkout("first", {"same": "1", "changed": "1"}), self.copy)
        second = self.checkout("second", {"same": "1", "changed": "2"})
        for file in (self.copy / "same", self.copy / "changed", second / "changed"):
            os.utime(file, (1, 1))
        update(second, self.copy)
        self.assertEqual((self.copy / "same").stat().st_mtime, 1)
        self.assertGreater((self.copy / "changed").stat().st_mtime, 1)

    def test_uncommitted_changes_are_copied_and_kept_even_in_a_hook(self):
        original = self.checkout("original", {"changed": "1", "removed": "1"})
        (original / "removed").unlink()
        files = {"changed": "2", "new": "2"}
        write(original, files)
        status = git(original, "status")
        with mock.patch.dict(os.environ, GIT_DIR=f"{original}/.git", GIT_WORK_TREE=str(original)):
            update(original, self.copy)
        self.assertEqual((read(self.copy), read(original), git(original, "status")), (files, files, status))

    def test_a_build_is_kept_unless_it_is_too_large_or_ahead_of_the_clock(self):
        for max_bytes, seconds_ahead, kept in ((4, -1, {"built": "1234"}), (3, -1, {}), (4, 3600, {})):
            write(self.copy, {"built": "1234", "tmp/record": ""})
            os.utime(self.copy / "built", (0, time.time() + seconds_ahead))
            with contextlib.redirect_stdout(io.StringIO()):
                prune(self.copy, max_bytes)
            self.assertEqual(read(self.copy), kept)
            self.assertTrue((self.copy / "tmp").is_dir())
