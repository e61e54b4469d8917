"""Tests that parts and turns leave no test out."""

import unittest

from selection import Choice, Test

SERVERS = ["amqp091::rabbitmq-4.3", "amqp10::rabbitmq-4.3", "postgres"]
PATTERNS = [
    Test.listed("patterns/messaging", "pattern", f"{server}::tasks::test_{number}")
    for server in SERVERS
    for number in range(30)
]
OUTAGES = [
    Test.listed(f"transport-{protocol}/behaviour", "rabbitmq-4.3 disruptive", "rabbitmq-4.3::restart")
    for protocol in ("amqp091", "amqp10")
]
BOTH = ["suites", "faults"]


def chosen(tests, turn=None, parts=BOTH, without=()):
    return set(tests) - set(Choice(without, parts, turn).reasons_to_skip(tests))


class Selection(unittest.TestCase):
    def test_each_turn_runs_each_pattern_test_once_and_uses_each_transport(self):
        for turn in range(3):
            names = [test.name.split("::tasks::") for test in chosen(PATTERNS, turn)]
            self.assertEqual((len(names), len({name for _, name in names})), (30, 30))
            self.assertEqual({server for server, _ in names}, set(SERVERS))

    def test_three_turns_run_all_pattern_tests(self):
        self.assertEqual(set().union(*(chosen(PATTERNS, turn) for turn in (7, 8, 9))), set(PATTERNS))

    def test_any_nine_turns_run_everything(self):
        shops = [
            Test.listed("examples/live", "", f"shop{end}")
            for end in ("", "_over_amqp10", "_on_postgres")
        ]
        tests = PATTERNS + OUTAGES + shops + [Test.listed("cli/drills", "", "tag_browser::a")]
        for first in range(9):
            turns = range(first, first + 9)
            self.assertEqual(set().union(*(chosen(tests, turn) for turn in turns)), set(tests))

    def test_an_outage_runs_in_one_of_three_turns(self):
        self.assertEqual(sorted(len(chosen(OUTAGES, turn)) for turn in range(3)), [0, 0, 1])

    def test_a_short_test_of_one_transport_always_runs(self):
        tests = [Test.listed("store-postgres/server", "", "a")]
        for turn in range(3):
            self.assertEqual(chosen(tests, turn), set(tests))

    def test_the_guards_of_the_nats_format_always_run(self):
        beside = "jobs_beside_a_release::"
        guards = [
            Test.listed("stores/stores", "", "nats::delivers_released_messages"),
            Test.listed("queues/queues", "", f"{beside}tag_nats::joins_the_release"),
        ]
        other = Test.listed("queues/queues", "", f"{beside}joins_the_release_on_postgres")
        for turn in range(3):
            self.assertLessEqual(set(guards), chosen([*guards, other], turn))

    def test_no_turn_goes_to_a_test_that_would_not_run(self):
        tags = ["", "slow", "not_applicable"]
        tests = [
            Test.listed("patterns/service", f"pattern {tag}", f"{server}::a")
            for server, tag in zip(SERVERS, tags)
        ]
        for turn in range(3):
            self.assertIn(tests[0], chosen(tests, turn, without=["slow"]))

    def test_what_disturbs_other_lanes_runs_after_them(self):
        self.assertEqual(Test.listed("campaigns/cluster", "", "tag_cluster::a").lane, "last")
        self.assertEqual(Test.listed("store-postgres/crash", "", "a").lane, "last")
        self.assertEqual(Test.listed("queues/queues", "", "tag_slow::a").lane, "last")
        self.assertNotIn("last", {test.lane for test in PATTERNS + OUTAGES})

    def test_patterns_on_other_brokers_do_not_wait_for_rabbitmq(self):
        for tag, lane in {"nats": "any", "postgres": "any", "rabbitmq-4.0": "shared"}.items():
            self.assertEqual(Test.listed("patterns/messaging", f"{tag} pattern", "a").lane, lane)

    def test_the_parts_divide_a_turn(self):
        tests = PATTERNS + OUTAGES
        for turn in range(3):
            suites, faults = (chosen(tests, turn, [part]) for part in BOTH)
            self.assertEqual((suites | faults, suites & faults), (chosen(tests, turn), set()))
