"""Tests the check of links, and the links of the book."""

import tempfile
import unittest
from pathlib import Path

from book import Appendix
from links import problems

MANUAL = {
    "docs/SUMMARY.md": "- [A](a.md)",
    "docs/a.md": "# Use `by_key`, 1.0\n## Limits\n## Limits\n```sh\n# comment\n```\n",
}


def check(name, text):
    return list(problems({**MANUAL, name: text}))


class Links(unittest.TestCase):
    def test_accepts_headings_folders_and_other_sites(self):
        for url in ["docs/a.md#use-by_key-10", "docs/a.md#limits-1", "docs/", "#top", "https://example.org/b.md"]:
            self.assertEqual(check("README.md", f"# Top\n[a]({url})"), [])

    def test_reports_missing_files_in_each_kind_of_link(self):
        for text in ["[`a`\nb](x)", '\n![a](x "title")', "\n[a]: x", '\n<img src="x">']:
            self.assertEqual(check("README.md", text), ["README.md:2: x is not in the repository"])

    def test_ignores_links_and_headings_in_code(self):
        self.assertEqual(check("README.md", "`[a](x)`\n````text\n```\n\n[a](x)\n````\n"), [])
        self.assertEqual(check("b.md", "[a](docs/a.md#comment)"), ["b.md:1: docs/a.md has no heading #comment"])

    def test_checks_pages_that_other_files_name(self):
        self.assertEqual(check("a.rs", "// See docs/a.md#limits. https://example.org/docs/b.md"), [])
        self.assertEqual(check("a.rs", '"see docs/a.md#gone"'), ["a.rs:1: docs/a.md has no heading #gone"])
        self.assertEqual(check("a.yml", "# ../docs/b.md"), ["a.yml:1: docs/b.md is not in the repository"])

    def test_reports_unlisted_pages(self):
        self.assertEqual(check("docs/b.md", ""), ["docs/b.md: add this page to docs/SUMMARY.md"])
        self.assertEqual(check("docs/tests/README.md", ""), [])


class Book(unittest.TestCase):
    def test_appends_linked_files_and_follows_their_links(self):
        files = {"README.md": "[a](docs/a.md#limits) [b](b.rs) [c](README.md)", "b.rs": "/// ```\n"}
        with tempfile.TemporaryDirectory() as root:
            for name, text in files.items():
                Path(root, name).write_text(text)
            appendix = Appendix(Path(root), list(files))
            self.assertEqual(appendix.relink("docs/a.md", "[r](../README.md#top)"), "[r](repository/README.md#top)")
        self.assertEqual(appendix.pages["README.md"], "[a](../a.md#limits) [b](b.rs.md) [c](README.md)")
        self.assertEqual(appendix.pages["b.rs"], "# `b.rs`\n\n````rs\n/// ```\n````\n")

    def test_appends_the_summary_because_it_has_no_page(self):
        self.assertEqual(Appendix.location("docs/SUMMARY.md"), "repository/docs/SUMMARY.md")

    def test_refuses_files_outside_the_repository(self):
        with self.assertRaisesRegex(SystemExit, "is not in the repository"):
            Appendix(Path(), ["README.md"]).relink("docs/a.md", "[a](../../x)")
