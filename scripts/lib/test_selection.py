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

    def test_three_turns_run_everything(self):
        tests = PATTERNS + OUTAGES
        self.assertEqual(set().union(*(chosen(tests, turn) for turn in (7, 8, 9))), set(tests))

    def test_no_turn_goes_to_a_test_that_would_not_run(self):
        tags = ["", "slow", "not_applicable"]
        tests = [
            Test.listed("patterns/service", f"pattern {tag}", f"{server}::a")
            for server, tag in zip(SERVERS, tags)
        ]
        for turn in range(3):
            self.assertIn(tests[0], chosen(tests, turn, without=["slow"]))

    def test_the_cluster_campaign_has_the_machine_for_itself(self):
        campaign = Test.listed("campaigns/cluster", "", "tag_cluster::a")
        self.assertEqual(campaign.lane, "last")
        self.assertNotIn("last", {test.lane for test in PATTERNS + OUTAGES})

    def test_the_parts_divide_a_turn(self):
        tests = PATTERNS + OUTAGES
        suites, faults = (chosen(tests, 5, [part]) for part in BOTH)
        self.assertEqual((suites | faults, suites & faults), (chosen(tests, 5), set()))
        self.assertEqual(len(faults), 1)
