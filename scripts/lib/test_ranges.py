"""Tests the check of version ranges."""

import unittest

from ranges import problem


class Ranges(unittest.TestCase):
    def test_accepts_ranges_that_end_after_the_locked_version(self):
        for requirement, locked in [("^0.8", "0.8.4"), (">=0.32, <0.44", "0.43.2"), (">=1.2, <3", "2.5.0+build")]:
            self.assertIsNone(problem(requirement, locked), requirement)

    def test_refuses_ranges_with_versions_that_were_never_compiled(self):
        for requirement, locked in [
            (">=0.32, <0.45", "0.43.0"),
            (">=0.32, <0.44.1", "0.43.0"),
            (">=1, <4", "2.0.0"),
            (">=0.32", "0.43.0"),
            ("*", "1.0.0"),
        ]:
            self.assertIsNotNone(problem(requirement, locked), requirement)
