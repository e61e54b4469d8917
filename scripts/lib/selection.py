"""Decides which tests a run includes, and which of them run side by side.

The tags of a test are the words in brackets before its name, its modules `tag_…`, and the
end `_tag_…` of the name of its target.
"""

from __future__ import annotations

import re
import zlib
from collections import defaultdict
from typing import NamedTuple

# The tags of the part `faults`. All other tests are in the part `suites`.
FAULTS = {"disruptive", "campaign", "cluster", "foreign", "pgbouncer", "own_postgres", "browser"}

# What distinguishes the names of one test on several transports or stores.
PATTERN_SERVER = re.compile(r"^(amqp091::rabbitmq-4\.3|amqp10::rabbitmq-4\.3|postgres|nats)::")
BEHAVIOUR_SERVER = re.compile(r"^(rabbitmq-4\.3|postgres|nats)::")
PROGRAM_SERVER = re.compile(r"_(over_amqp091|over_amqp10|on_nats|on_postgres|on_sqlite|with_postgres_alone)$")

# These tests start whole programs.
PROGRAMS = {"examples/live", "campaigns/crash_campaign", "queues/queues"}

BEHAVIOURS = {
    "transport-amqp091/behaviour",
    "transport-amqp10/behaviour",
    "transport-nats/nats_behaviour",
    "transport-postgres/postgres_behaviour",
}

# These tests, and those of the part `faults`, run only in one of so many turns.
LONG = {"examples/live", "cli/drills"}
PERIOD_OF_LONG_TESTS = 3


class Test(NamedTuple):
    # The folder of the package and the name of the target, as in `patterns/messaging`.
    target: str
    name: str
    tags: frozenset[str]

    @staticmethod
    def listed(target: str, brackets: str, name: str) -> Test:
        words = brackets.split() + re.findall(r"\btag_(\w+)::", name)
        words += re.findall(r"_tag_(\w+)$", target)
        return Test(target, name, frozenset(re.sub(r"\W", "_", word) for word in words))

    @property
    def part(self) -> str:
        return "faults" if self.tags & FAULTS else "suites"

    @property
    def disrupts_rabbitmq(self) -> bool:
        return {"disruptive", "rabbitmq_4_3"} <= self.tags

    @property
    def lane(self) -> str:
        """Lanes run side by side. Within each but `any`, one executable runs after the other."""
        # This lane follows the others. Under their load, an instance can fail to start on the cluster,
        # or as one of 80 on a broker. The crash test kills the PostgreSQL that they use.
        is_campaign = "cluster" in self.tags and not self.disrupts_rabbitmq
        is_fleet = self.target == "queues/queues" and "slow" in self.tags
        if is_campaign or is_fleet or self.target == "store-postgres/crash":
            return "last"
        # Disruptive tests have their own broker; RabbitMQ 4.0 has none.
        if self.disrupts_rabbitmq:
            return "spare"
        # These tests need no RabbitMQ, or only a virtual host of their own.
        if (
            self.target.split("/")[0].endswith(("postgres", "nats"))
            or self.tags & {"postgres", "nats", "campaign"}
            or (self.target == "examples/live" and "slow" in self.tags)
        ):
            return "any"
        return "shared"

    @property
    def group(self) -> str | None:
        """What the tests have in common that take turns with this one."""
        if "not_applicable" in self.tags:
            return None
        if "pattern" in self.tags and PATTERN_SERVER.match(self.name):
            return f"{self.target} {PATTERN_SERVER.sub('', self.name)}"
        if self.target in PROGRAMS:
            return f"{self.target} {PROGRAM_SERVER.sub('', self.name)}"
        # Each transport has its own list of exceptions.
        if self.target in BEHAVIOURS and not self.name.endswith("matches_list_of_exceptions"):
            return f"{self.part} {BEHAVIOUR_SERVER.sub('', self.name)}"
        return None

    @property
    def period(self) -> int:
        """The test, or one of its group, runs in one of so many consecutive turns."""
        return PERIOD_OF_LONG_TESTS if self.part == "faults" or self.target in LONG else 1


def out_of_turn(tests: list[Test], turn: int) -> set[Test]:
    """Returns the tests that wait for another turn. Of each group, at most one runs.

    Consecutive turns go through a whole group. Within a turn, each transport has its share.
    """
    groups: dict[tuple[str, int], list[Test]] = defaultdict(list)
    for test in sorted(tests):
        groups[test.group or f"{test.target} alone {test.name}", test.period].append(test)
    for (group, period), members in groups.items():
        cycle, place = divmod(zlib.crc32(group.encode()) + turn, period)
        if place == 0:
            del members[cycle % len(members)]
    return {test for members in groups.values() for test in members}


class Choice(NamedTuple):
    # Tags of the tests to skip. `a+b` means tests with both.
    without: list[str]
    parts: list[str]
    # Without a turn, each test runs on all its transports.
    turn: int | None

    def reasons_to_skip(self, tests: list[Test]) -> dict[Test, str]:
        reasons = {}
        for test in tests:
            rules = [rule for rule in self.without if set(rule.split("+")) <= test.tags]
            if rules:
                reasons[test] = f"tagged {rules[0]}"
            elif test.part not in self.parts:
                reasons[test] = f"in the part {test.part}"
        if self.turn is not None:
            waiting = out_of_turn([test for test in tests if test not in reasons], self.turn)
            reasons |= dict.fromkeys(waiting, "in another turn")
        return reasons
