"""Runs tests by their tags, and records the outcome and duration of each; see scripts/test.

cargo-nextest does not fit: it starts a process for each test, whereas the behaviour suite locks
its broker and looks for leaked threads within one process.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import watchdog
from selection import Choice, Test

TIMED = Path(__file__).resolve().with_name("timed")
RECORD = Path(os.environ.get("CARGO_TARGET_DIR", "target")) / "test-times.tsv"
# What failed commands printed. The summary repeats it, because the end of a long log is what is kept.
DETAILS = RECORD.with_name("test-failures.txt")
MAX_DETAILS = 60
# When each step of scripts/test began.
STEPS = RECORD.with_name("step-times.tsv")

# By default above the timeouts of the testkit's suites, which name the test and let the others go on.
TEST_TIMEOUT = float(os.environ.get("POSTRIDER_TEST_TIMEOUT", "500"))
TIMEOUTS = watchdog.Timeouts(between_results=TEST_TIMEOUT, total=3 * TEST_TIMEOUT)

# Not anchored, because other threads of the executable can print in front of it.
RESULT = re.compile(r"test (\S.*?) \.\.\. (ok|FAILED|ignored|not applicable)(?: <([\d.]+)s>)?")
LISTED = re.compile(r"^(?:\[(.*)\] )?(.*): test$", re.MULTILINE)

README_COMMAND = ["cargo", "test", "--workspace"]
SERVER_VARIABLES = r"POSTRIDER_(AMQP|NATS|POSTGRES|PGBOUNCER|PROTON|OLD).*"

# The tests that `--rounds` repeats.
REPEATED = "rabbitmq-4.3::faults::"


class Result(NamedTuple):
    seconds: float
    outcome: str
    executable: str
    test: str


class Executable(NamedTuple):
    path: Path
    folder: Path

    @property
    def name(self) -> str:
        """As `timed` prints it. Builds with other features have another hash in their name."""
        return f"{self.folder.name}/{self.path.name}"

    def tests(self, *options: str) -> list[Test]:
        command = [str(self.path), "--list", *options]
        printed = subprocess.check_output(command, cwd=self.folder, text=True, timeout=TEST_TIMEOUT)
        target = re.sub(r"-[0-9a-f]+$", "", self.name)
        return [Test.listed(target, *listed) for listed in LISTED.findall(printed)]


def record(result: Result) -> None:
    with RECORD.open("a") as file:
        file.write("\t".join(map(str, result)) + "\n")


def recorded() -> list[Result]:
    rows = (line.split("\t") for line in RECORD.read_text().splitlines())
    return [Result(float(seconds), *rest) for seconds, *rest in rows]


def run(command: list[str], name: str, folder: Path | None = None) -> set[str]:
    """Records the tests of a command and returns their names. Prints its output if it fails."""
    process = watchdog.run(command, folder, lambda line: bool(RESULT.search(line)), TIMEOUTS)
    executable, results, details = "", [], []
    for line in process.lines:
        match = RESULT.search(line)
        if line.startswith("executable "):
            executable = line.removeprefix("executable ")
        elif match:
            test = match[1].removesuffix(" - should panic")
            origin = "documentation" if "(line " in test else executable
            results.append(Result(float(match[3] or 0), match[2], origin, test))
        if not match or match[2] == "FAILED":
            details.append(line)
    failed = any(result.outcome == "FAILED" for result in results)
    if process.is_killed or (not failed and (process.failure or not results)):
        failed = True
        reason = f"{process.failure or 'ended'} after {len(results)} tests"
        results.append(Result(0, "FAILED", name, reason))
    for result in results:
        record(result)
    if failed:
        print("\n".join(details), flush=True)
        # Without tables, which are long and say less than the lines around them.
        essence = [line for line in details if line.strip() and not line.startswith("|")]
        with DETAILS.open("a") as file:
            file.writelines(f"{line}\n" for line in essence[-MAX_DETAILS:])
    outcome = "FAILED" if failed else "ok"
    times = f"{process.seconds:.0f} s, {process.cpu_seconds:.0f} s of CPU"
    print(f"{outcome}: {name}, {len(results)} tests, {times}", flush=True)
    return {result.test for result in results}


def hiding(variables: str) -> list[str]:
    """Returns the beginning of a command that runs without the matching variables."""
    return ["env", *(f"--unset={name}" for name in os.environ if re.fullmatch(variables, name))]


def run_cargo(command: list[str], hidden: str = "") -> None:
    host = subprocess.check_output(["rustc", "--print", "host-tuple"], text=True).strip()
    # Cargo splits the variable of the runner at spaces, which the path could have.
    path = f"PATH={TIMED.parent}{os.pathsep}{os.environ['PATH']}"
    runner = f"CARGO_TARGET_{host.upper().replace('-', '_')}_RUNNER={TIMED.name}"
    run([*hiding(hidden), path, runner, *command], " ".join(command))


def server_targets() -> set[str]:
    """Returns the names of the test targets with `test = false`."""
    metadata = subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"])
    targets = (target for package in json.loads(metadata)["packages"] for target in package["targets"])
    return {target["name"] for target in targets if target["kind"] == ["test"] and not target["test"]}


def executables(messages: Path) -> list[Executable]:
    """Reads the output of `cargo test --no-run --message-format=json`."""
    built = {
        Executable(Path(message["executable"]), Path(message["manifest_path"]).parent)
        for message in map(json.loads, messages.read_text().splitlines())
        if message.get("executable") and message["profile"]["test"]
    }
    return sorted(built)


class Job(NamedTuple):
    executable: Executable
    selected: set[str]
    others: set[str]
    rounds: int = 1

    def run(self, hidden: str, *options: str) -> None:
        command = hiding(hidden) + ([f"POSTRIDER_REPEAT={self.rounds}"] if self.rounds > 1 else [])
        command += [str(TIMED), str(self.executable.path), "--include-ignored", "--exact", *options]
        # libtest-mimic accepts only one name to run, but any number to skip.
        command += [f"--skip={test}" for test in sorted(self.others)]
        for test in self.selected - run(command, self.executable.name, self.executable.folder):
            record(Result(0, "FAILED", self.executable.name, f"{test} has no result"))


class Lanes:
    """The jobs of a step, by the brokers that they need; see `Test.lane`."""

    def __init__(self) -> None:
        self.jobs: dict[str, list[Job]] = {"shared": [], "spare": [], "any": [], "last": []}

    def add(self, executable: Executable, listed: list[Test], chosen: set[Test], rounds: int = 1) -> None:
        selected: dict[tuple[str, int], set[str]] = {}
        for test in sorted(chosen):
            times = rounds if test.name.startswith(REPEATED) else 1
            # Repeated faults run while the disruptive ones wait.
            selected.setdefault(("spare" if times > 1 else test.lane, times), set()).add(test.name)
        for (lane, times), names in selected.items():
            others = {test.name for test in listed} - names
            self.jobs[lane].append(Job(executable, names, others, times))

    def run(self, *options: str, with_readme: bool = False) -> None:
        # Two threads take from the lane `any`, so that neither is idle while the other has work.
        waiting = {lane: iter(jobs) for lane, jobs in self.jobs.items()}

        def work(*lanes: str) -> None:
            for lane in lanes:
                for job in waiting[lane]:
                    # Each round of the behaviour suite connects to all brokers that it knows, also to those
                    # without a selected test, and the shared lane stops RabbitMQ 4.0.
                    job.run("" if lane == "shared" else r"POSTRIDER_\w+_40", *options)

        with ThreadPoolExecutor() as threads:
            beside = [threads.submit(work, "shared", "any"), threads.submit(work, "spare")]
            if with_readme:
                run_cargo(README_COMMAND, SERVER_VARIABLES)
            work("any")
            for thread in beside:
                thread.result()
        work("last")


def run_tests(built: list[Executable], plain: list[Executable], choice: Choice, rounds: int) -> None:
    """Runs the chosen tests. The README's command runs those of `plain` that are not ignored."""
    listed = {executable: executable.tests("--include-ignored") for executable in {*built, *plain}}
    in_readme = {each: set(each.tests()) - set(each.tests("--ignored")) for each in plain}
    rest = {each: set(tests) - in_readme.get(each, set()) for each, tests in listed.items()}
    reasons = choice.reasons_to_skip(list({test for tests in rest.values() for test in tests}))
    lanes = Lanes()
    for executable, tests in sorted(rest.items()):
        for test in sorted(tests & reasons.keys()):
            record(Result(0, reasons[test], executable.name, test.name))
        lanes.add(executable, listed[executable], tests - reasons.keys(), rounds)
    lanes.run(with_readme=bool(plain) and "suites" in choice.parts)


def run_listed(built: list[Executable], patterns: Path, choice: Choice, options: list[str]) -> None:
    """Runs the tests whose target and name, with a space between them, a line of `patterns` matches."""
    lines = [line for line in patterns.read_text().splitlines() if line and line[0] != "#"]
    unused = set(lines)
    lanes = Lanes()
    for executable in built:
        tests = executable.tests("--include-ignored")
        skipped, chosen = choice.reasons_to_skip(tests), set()
        for test in tests:
            matching = {line for line in lines if re.search(line, f"{test.target} {test.name}")}
            unused -= matching
            if matching and test not in skipped:
                chosen.add(test)
        lanes.add(executable, tests, chosen)
    lanes.run(*options)
    for line in sorted(unused):
        record(Result(0, "FAILED", patterns.name, f"no test matches {line}"))


def step_times() -> list[tuple[float, str]]:
    rows = (line.split("\t") for line in STEPS.read_text().splitlines())
    return [(float(start), name) for start, name in rows]


def begin_step(name: str) -> None:
    with STEPS.open("a") as file:
        file.write(f"{time.time()}\t{name}\n")
    steps = step_times()
    print(f"\n== {name} (after {steps[-1][0] - steps[0][0]:.0f} s)")


def print_steps() -> None:
    steps = step_times()
    for index, (start, name) in enumerate(steps[:-1]):
        print(f"{(steps[index + 1][0] - start) / 60:6.1f} min  {name}")


def summarize() -> int:
    # The README's command ignores tests that run elsewhere, and a later round must not hide a failure.
    def rank(result: Result) -> int:
        return {"ignored": 0, "ok": 2, "FAILED": 3}.get(result.outcome, 1)

    latest = {(each.executable, each.test): each for each in sorted(recorded(), key=rank)}
    print_steps()
    results = sorted(latest.values(), reverse=True)
    print(f"slowest tests; {RECORD} has all:")
    for result in results[:10]:
        print(f"{result.seconds:6.1f} s  {result.executable}  {result.test}")
    # A test that is still ignored runs in no tier.
    failures = [result for result in results if result.outcome in ("FAILED", "ignored")]
    print(DETAILS.read_text(), end="")
    for result in failures:
        print(f"{result.outcome}: {result.executable}  {result.test}")
    skipped = Counter(result.outcome for result in results if result not in failures)
    passed = skipped.pop("ok", 0)
    for reason, count in sorted(skipped.items()):
        print(f"skipped {count}: {reason}")
    print(f"\n{passed} passed, {len(failures)} failed, {sum(skipped.values())} skipped")
    return 0 if passed and not failures else 1


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    steps = parser.add_subparsers(dest="step", required=True)
    steps.add_parser("begin", help="forget earlier results")
    cargo = steps.add_parser("run", help="record the tests of a Cargo command")
    cargo.add_argument("command", nargs=argparse.REMAINDER)
    steps.add_parser("step", help="record the beginning of a step").add_argument("name")
    steps.add_parser("steps", help="print the duration of each step")
    steps.add_parser("targets", help="print the options of Cargo that select the targets with servers")
    tests = steps.add_parser("tests", help="run the tests of a tier")
    listed = steps.add_parser("listed", help="run those of them that a file lists")
    for each in (tests, listed):
        each.add_argument("messages", type=Path, help="the JSON messages of Cargo's build")
        each.add_argument("--without", action="append", default=[], metavar="TAG[+TAG]")
        each.add_argument("--part", action="append", required=True)
        each.add_argument("--turn", type=int, help="gives tests one of their transports")
    tests.add_argument("--plain", type=Path, help="those of the build for the README's command")
    tests.add_argument("--rounds", type=int, default=1, help="of the faults on RabbitMQ 4.3")
    listed.add_argument("patterns", type=Path, help="a regular expression on each line")
    listed.add_argument("--serial", action="store_true", help="one test of each executable at a time")
    steps.add_parser("summary", help="print the totals, and fail if a test has failed")
    arguments = parser.parse_args()
    if arguments.step == "begin":
        RECORD.parent.mkdir(parents=True, exist_ok=True)
        for file in (RECORD, DETAILS, STEPS):
            file.write_text("")
    elif arguments.step == "step":
        begin_step(arguments.name)
    elif arguments.step == "steps":
        print_steps()
    elif arguments.step == "targets":
        print(*(f"--test={name}" for name in sorted(server_targets())))
    elif arguments.step == "run":
        run_cargo(arguments.command)
    elif arguments.step in ("tests", "listed"):
        built = executables(arguments.messages)
        choice = Choice(arguments.without, arguments.part, arguments.turn)
        if arguments.step == "listed":
            run_listed(built, arguments.patterns, choice, ["--test-threads=1"] if arguments.serial else [])
        else:
            plain = executables(arguments.plain) if arguments.plain else []
            run_tests(built, plain, choice, arguments.rounds)
    else:
        return summarize()
    return 0


if __name__ == "__main__":
    sys.exit(main())
