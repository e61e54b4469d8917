"""Tests that suite.py reports what has happened."""

import json
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

SUITE = Path(__file__).resolve().with_name("suite.py")

EXECUTABLE = """#!/usr/bin/env bash
if [[ $1 == --list ]]; then
    printf '%s: test\\n' plain tag_slow::long '[rabbitmq-4.0 pattern] {old}'
    exit
fi
for test in plain tag_slow::long {old}; do
    [[ " $* " == *" --skip=$test "* ]] || {report}
done
exit {code}
"""

PASSES = 'echo "test $test ... ok <0.5s>"'


def run(report, code=0, without=(), rounds=1, old="old"):
    """Returns the exit code and the last line of the summary."""
    process = summary(report, code, without, rounds, old)
    return process.returncode, process.stdout.splitlines()[-1]


def summary(report, code=0, without=(), rounds=1, old="old", listed=None):
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "deps", "tests")
        path.parent.mkdir()
        path.write_text(EXECUTABLE.format(report=report, code=code, old=old))
        path.chmod(0o755)
        built = {"executable": str(path), "manifest_path": str(path), "profile": {"test": True}}
        messages = Path(folder, "built")
        messages.write_text(json.dumps(built))
        rest = ["tests", messages, f"--rounds={rounds}"]
        if listed:
            Path(folder, "list").write_text(listed)
            rest = ["listed", messages, Path(folder, "list"), "--serial"]
        rest += ["--part=suites", "--part=faults"]
        rest += [f"--without={rule}" for rule in without]
        for step in (["begin"], rest, ["summary"]):
            command = ["env", f"CARGO_TARGET_DIR={folder}", sys.executable, "-B", SUITE, *step]
            process = subprocess.run(command, capture_output=True, text=True, check=False)
        return process


class Summary(unittest.TestCase):
    def test_counts_tests_with_all_tags_of_a_rule_as_skipped(self):
        without = ["slow", "rabbitmq_4_0+pattern"]
        self.assertEqual(run(PASSES, without=without), (0, "1 passed, 0 failed, 2 skipped"))
        without = ["plain", "rabbitmq_4_0+slow"]
        self.assertEqual(run(PASSES, without=without), (0, "3 passed, 0 failed, 0 skipped"))

    def test_fails_for_failed_and_ignored_tests(self):
        for outcome in ("FAILED", "ignored"):
            report = PASSES.replace("ok", outcome)
            self.assertEqual(run(report), (1, "0 passed, 3 failed, 0 skipped"))

    def test_repeats_the_output_of_failures(self):
        report = f"{{ echo the cause; {PASSES}; }}"
        self.assertNotIn("the cause", summary(report).stdout)
        self.assertIn("the cause", summary(report.replace("ok", "FAILED")).stdout)

    def test_fails_if_the_executable_fails_after_its_tests(self):
        self.assertEqual(run(PASSES, code=1), (1, "3 passed, 1 failed, 0 skipped"))

    def test_fails_for_a_test_without_a_result(self):
        report = f"[[ $test == old ]] || {PASSES}"
        self.assertEqual(run(report), (1, "2 passed, 1 failed, 0 skipped"))

    @mock.patch.dict(os.environ, POSTRIDER_TEST_TIMEOUT="3")
    def test_kills_a_test_that_hangs_and_names_it(self):
        printed = summary(f"{{ [[ $test != old ]] || sleep 600; {PASSES}; }}").stdout
        self.assertIn("killed, because no test ended for 3 s", printed)
        self.assertIn("old has no result", printed)

    def test_runs_only_the_listed_tests_and_reports_a_line_without_any(self):
        report = f'[[ $* != *--test-threads=1* ]] || {PASSES}'
        printed = summary(report, listed="# a comment\n^deps/tests plain$\n^other/tests old$\n").stdout
        self.assertIn("no test matches ^other/tests old$", printed)
        self.assertEqual(printed.splitlines()[-1], "1 passed, 1 failed, 0 skipped")

    def test_repeats_only_the_faults(self):
        report = f"[[ $test == *faults* && $POSTRIDER_REPEAT != 10 ]] || {PASSES}"
        report = f"[[ $test != *faults* && -v POSTRIDER_REPEAT ]] || {report}"
        fault = "rabbitmq-4.3::faults::restart"
        self.assertEqual(run(report, rounds=10, old=fault), (0, "3 passed, 0 failed, 0 skipped"))
        self.assertEqual(run(report, old=fault), (1, "2 passed, 1 failed, 0 skipped"))

    @mock.patch.dict(os.environ, POSTRIDER_AMQP_URL_40="amqp://old")
    def test_hides_the_broker_that_another_lane_stops(self):
        fault = "rabbitmq-4.3::faults::restart"
        report = f"[[ $test == *faults* && -v POSTRIDER_AMQP_URL_40 ]] || {PASSES}"
        report = f"[[ $test != *faults* && ! -v POSTRIDER_AMQP_URL_40 ]] || {report}"
        self.assertEqual(run(report, rounds=10, old=fault), (0, "3 passed, 0 failed, 0 skipped"))


if __name__ == "__main__":
    unittest.main()
