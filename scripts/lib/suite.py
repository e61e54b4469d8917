"""Runs tests by their tags, and records the outcome and duration of each; see scripts/test.

The tags of a test are the words in brackets before its name, its modules `tag_…`, and the
end `_tag_…` of the name of its target.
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

TIMED = Path(__file__).resolve().with_name("timed")
RECORD = Path(os.environ.get("CARGO_TARGET_DIR", "target")) / "test-times.tsv"
# What failed commands printed. The summary repeats it, because the end of a long log is what is kept.
DETAILS = RECORD.with_name("test-failures.txt")
MAX_DETAILS = 60

# Not anchored, because other threads of the executable can print in front of it.
RESULT = re.compile(r"test (\S.*?) \.\.\. (ok|FAILED|ignored|not applicable)(?: <([\d.]+)s>)?")
LISTED = re.compile(r"^(?:\[(.*)\] )?(.*): test$", re.MULTILINE)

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

    def tests(self) -> dict[str, set[str]]:
        """Returns the tags of each test."""
        command = [str(self.path), "--list", "--include-ignored"]
        listed = LISTED.findall(subprocess.check_output(command, cwd=self.folder, text=True))
        of_target = set(re.findall(r"_tag_(\w+)-", self.path.name))
        return {test: tags(brackets, test) | of_target for brackets, test in listed}


def tags(brackets: str, test: str) -> set[str]:
    words = brackets.split() + re.findall(r"\btag_(\w+)::", test)
    return {re.sub(r"\W", "_", word) for word in words}


def record(result: Result) -> None:
    with RECORD.open("a") as file:
        file.write("\t".join(map(str, result)) + "\n")


def recorded() -> list[Result]:
    rows = (line.split("\t") for line in RECORD.read_text().splitlines())
    return [Result(float(seconds), *rest) for seconds, *rest in rows]


def run(command: list[str], name: str, folder: Path | None = None) -> set[str]:
    """Records the tests of a command and returns their names. Prints its output if it fails."""
    start = time.monotonic()
    process = subprocess.run(
        command, cwd=folder, stdout=subprocess.PIPE, text=True, errors="replace", check=False
    )
    executable, results, details = "", [], []
    for line in process.stdout.splitlines():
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
    if not failed and (process.returncode != 0 or not results):
        failed = True
        reason = f"exit code {process.returncode} after {len(results)} tests"
        results.append(Result(0, "FAILED", name, reason))
    for result in results:
        record(result)
    if failed:
        print("\n".join(details))
        # Without tables, which are long and say less than the lines around them.
        essence = [line for line in details if line.strip() and not line.startswith("|")]
        with DETAILS.open("a") as file:
            file.writelines(f"{line}\n" for line in essence[-MAX_DETAILS:])
    outcome = "FAILED" if failed else "ok"
    print(f"{outcome}: {name}, {len(results)} tests, {time.monotonic() - start:.0f} s", flush=True)
    return {result.test for result in results}


def run_cargo(command: list[str]) -> None:
    host = subprocess.check_output(["rustc", "--print", "host-tuple"], text=True).strip()
    # Cargo splits the variable at spaces, which the path could have.
    os.environ["PATH"] = f"{TIMED.parent}{os.pathsep}{os.environ['PATH']}"
    os.environ[f"CARGO_TARGET_{host.upper().replace('-', '_')}_RUNNER"] = TIMED.name
    run(command, " ".join(command))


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
    rounds: int


def run_jobs(jobs: list[Job], hidden: list[str]) -> None:
    """Runs jobs one after the other, without the variables in `hidden`."""
    for executable, selected, others, rounds in jobs:
        command = ["env", *(f"--unset={variable}" for variable in hidden)]
        command += [f"POSTRIDER_REPEAT={rounds}"] if rounds > 1 else []
        command += [str(TIMED), str(executable.path), "--include-ignored", "--exact"]
        # libtest-mimic accepts only one name to run, but any number to skip.
        command += [f"--skip={test}" for test in sorted(others)]
        for test in selected - run(command, executable.name, executable.folder):
            record(Result(0, "FAILED", executable.name, f"{test} has no result"))


def run_rest(messages: Path, without: list[str], rounds: int) -> None:
    """Runs all tests without a result, except those with all tags of an entry of `without`."""
    done = {(each.executable, each.test) for each in recorded() if each.outcome != "ignored"}
    # Disruptive tests have their own broker, so they run beside the others. RabbitMQ 4.0 has none.
    # Some of them stop nodes of the cluster, so its other tests must be in the same lane.
    # Repeated faults also use that lane, because they run while the disruptive ones wait.
    lanes: dict[str, list[Job]] = {"shared": [], "spare": []}
    for executable in executables(messages):
        tests = executable.tests()
        selected: dict[tuple[str, int], set[str]] = {}
        for test, tagged in tests.items():
            if (executable.name, test) in done:
                continue
            rule = next((rule for rule in without if set(rule.split("+")) <= tagged), None)
            if rule:
                record(Result(0, f"tagged {rule}", executable.name, test))
                continue
            times = rounds if test.startswith(REPEATED) else 1
            is_apart = {"disruptive", "rabbitmq_4_3"} <= tagged or "cluster" in tagged
            lane = "spare" if is_apart or times > 1 else "shared"
            selected.setdefault((lane, times), set()).add(test)
        for (lane, times), names in selected.items():
            lanes[lane].append(Job(executable, names, set(tests) - names, times))
    # Each round of the behaviour suite connects to all brokers that it knows, also to those without
    # a selected test, and the shared lane stops RabbitMQ 4.0.
    oldest = [name for name in os.environ if re.fullmatch(r"POSTRIDER_\w+_40", name)]
    with ThreadPoolExecutor() as threads:
        list(threads.map(run_jobs, [lanes["shared"], lanes["spare"]], [[], oldest]))


def summarize() -> int:
    latest: dict[tuple[str, str], Result] = {}
    for result in recorded():
        key = (result.executable, result.test)
        # A later round must not hide a failure.
        if key not in latest or latest[key].outcome != "FAILED":
            latest[key] = result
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
    rest = steps.add_parser("rest", help="run the tests that have no result yet")
    rest.add_argument("messages", type=Path, help="the JSON messages of Cargo's build")
    rest.add_argument("--without", action="append", default=[], metavar="TAG[+TAG]")
    rest.add_argument("--rounds", type=int, default=1, help="of the faults on RabbitMQ 4.3")
    steps.add_parser("summary", help="print the totals, and fail if a test has failed")
    arguments = parser.parse_args()
    if arguments.step == "begin":
        RECORD.parent.mkdir(parents=True, exist_ok=True)
        RECORD.write_text("")
        DETAILS.write_text("")
    elif arguments.step == "run":
        run_cargo(arguments.command)
    elif arguments.step == "rest":
        run_rest(arguments.messages, arguments.without, arguments.rounds)
    else:
        return summarize()
    return 0


if __name__ == "__main__":
    sys.exit(main())
