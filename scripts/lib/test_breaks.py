"""Tests the file of intended breaks, and the rules for its entries."""

import re
import unittest

import blocks
import names
from breaks import missing_steps, parse, upgrade_steps

CHANGELOG = """# Changelog

## 0.2.0 (not released yet)

### Upgrade steps

- **Stop all instances once.** Then migrate.
- **Start sagas by
  their type.** It is checked.

### Sagas

- **Faster.** They are.

## 0.1.6

### Upgrade steps

- **An old step.** It is done.
"""


class Steps(unittest.TestCase):
    def problems(self, text: str) -> list[str]:
        return missing_steps(parse(text), upgrade_steps(CHANGELOG, "0.1.6"))

    def test_accepts_the_titles_of_upgrade_steps(self) -> None:
        self.assertEqual(self.problems("step Stop all instances once\nname a\nstep Start sagas by their type.\nfeature b"), [])

    def test_refuses_other_titles_and_those_of_the_release(self) -> None:
        for title in ["Faster", "An old step", "Stop all"]:
            (problem,) = self.problems(f"step {title}\ncommand sagas")
            self.assertIn(f"breaks.txt:2: add the bullet `- **{title}.**", problem)

    def test_refuses_an_entry_without_a_step(self) -> None:
        (problem,) = self.problems("name a")
        self.assertIn("below a line `step TITLE`", problem)

    def test_refuses_lines_that_no_check_would_read(self) -> None:
        for text in ["flag --max", "name", "name a\n- b", "code\n+ b", "code\n- a\nstep b\n+ c"]:
            with self.assertRaises(ValueError, msg=text):
                parse(text)


def listed(*lines: str) -> names.Names:
    return {words[0]: frozenset(words[1:]) for words in map(str.split, lines)}


class Names(unittest.TestCase):
    RELEASED = listed("p::Worker", "p::Worker::store()", "p::Router::store()", "p::Router::store")

    def problems(self, text: str, *gone: str) -> list[str]:
        current = {name: features for name, features in self.RELEASED.items() if name not in gone}
        return list(names.missing_names(self.RELEASED, current, parse(text)))

    def test_prints_the_entry_for_a_method_although_another_type_has_its_name(self) -> None:
        (problem,) = self.problems("", "p::Worker::store()")
        self.assertTrue(problem.endswith(":\nname p::Worker::store()"), problem)

    def test_accepts_the_end_of_a_path(self) -> None:
        self.assertEqual(self.problems("name Worker::store", "p::Worker::store()"), [])
        self.assertEqual(self.problems("name Router::store", "p::Router::store"), [])

    def test_needs_one_entry_for_a_type_and_its_members(self) -> None:
        gone = "p::Worker", "p::Worker::store()"
        self.assertTrue(self.problems("", *gone)[0].endswith(":\nname p::Worker"))
        self.assertEqual(self.problems("name Worker", *gone), [])

    def test_refuses_an_entry_that_is_no_break(self) -> None:
        self.assertIn("has no `orker`", self.problems("name orker")[0])
        self.assertIn("`p::Worker` still exists", self.problems("name Worker", "p::Worker::store()")[0])


class Features(unittest.TestCase):
    def problems(self, text: str, released: str, current: str) -> list[str]:
        return list(names.new_features(listed(released), listed(current), parse(text)))

    def test_a_feature_that_a_name_newly_needs_is_a_break(self) -> None:
        for released in ["p::Router", "p::Router nats|routing"]:
            (problem,) = self.problems("", released, "p::Router routing")
            self.assertTrue(problem.endswith(":\nfeature routing"), problem)
            self.assertEqual(self.problems("feature routing", released, "p::Router routing"), [])

    def test_another_alternative_is_no_break(self) -> None:
        self.assertEqual(self.problems("", "p::Tls nats", "p::Tls kafka|nats"), [])

    def test_refuses_an_entry_that_is_no_break(self) -> None:
        self.assertIn("newly needs the feature `nats`", self.problems("feature nats", "p::Tls nats", "p::Tls nats")[0])


def errors(modules: blocks.Modules) -> dict[str, str]:
    """Stands in for rustc: `lost` is an import that fails, which hides the methods that are `gone`."""
    for word in ["lost", "gone"]:
        if found := {name: f"{name}: no {word}\n" for name, code in modules.items() if re.search(word, code)}:
            return found
    return {}


class Blocks(unittest.TestCase):
    def problems(self, text: str, **modules: str) -> list[str]:
        return blocks.problems(modules, parse(text), errors)

    def test_reports_an_unlisted_break(self) -> None:
        (problem,) = self.problems("", sagas_line_7="a.gone()", calls_line_1="a.kept()")
        self.assertIn("sagas_line_7: no gone", problem)

    def test_accepts_upgrades_whose_errors_hide_each_other(self) -> None:
        text = "code\n- use lost;\ncode\n- a .gone()\n+ a.new()"
        self.assertEqual(self.problems(text, sagas_line_7="use lost;", calls_line_1="a\n    .gone()"), [])

    def test_still_checks_the_rest_of_an_upgraded_block(self) -> None:
        (problem,) = self.problems("code\n- a.gone()\n+ a.new()", sagas_line_7="a.gone(); b.gone()")
        self.assertIn("sagas_line_7: no gone", problem)

    def test_limits_an_upgrade_to_its_page(self) -> None:
        text = "code saga\n- gone\n+ new\ncode tutorial\n- gone\n+ new"
        (problem,) = self.problems(text, saga_line_1="gone", saga_combined="gone", tutorial_saga="gone", saga_steps_line_1="gone")
        self.assertEqual(re.findall(r"(\w+): no gone", problem), ["saga_steps_line_1"])

    def test_refuses_an_entry_that_is_no_break(self) -> None:
        problems = self.problems("code\n- gone\n+ new\ncode\n- missing\ncode\n- kept\n+ nicer", sagas_line_7="a.gone().kept()")
        self.assertEqual(len(problems), 2, problems)
        self.assertIn("breaks.txt:4: this changes no Rust block", problems[0])
        self.assertIn("breaks.txt:6: the blocks compile without this change", problems[1])
