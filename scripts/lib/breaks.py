"""Reads the intended breaks, and checks that the changelog has the upgrade step of each.

    python3 breaks.py VERSION_OF_THE_LAST_RELEASE
"""

import re
import sys
from dataclasses import dataclass, field
from pathlib import Path

FILE = "dev/releases/breaks.txt"

# names.py checks the first two, blocks.py the third, and dev/releases/interfaces/lists.rs the others.
KINDS = ["name", "feature", "code", "command", "json_key", "admin_route", "backlog_route", "console_route"]


@dataclass
class Entry:
    line: int
    step: str
    kind: str
    subject: str
    old: list[str] = field(default_factory=list)
    new: list[str] = field(default_factory=list)

    def problem(self, text: str) -> str:
        return f"{FILE}:{self.line}: {text}"


def parse(text: str) -> list[Entry]:
    """Raises ValueError for a line that is no part of an entry."""
    entries: list[Entry] = []
    step = ""
    last = None
    for number, line in enumerate(text.splitlines(), start=1):
        kind, _, rest = line.strip().partition(" ")
        rest = rest.strip()
        if not kind or kind.startswith("#"):
            continue
        if kind == "step":
            step, last = rest, None
        elif kind in ("-", "+") and last and last.kind == "code":
            (last.old if kind == "-" else last.new).append(rest)
        elif kind in KINDS and (rest or kind == "code"):
            last = Entry(number, step, kind, rest)
            entries.append(last)
        else:
            raise ValueError(f"{FILE}:{number}: this is no entry; the top of the file shows their forms")
    for entry in entries:
        if entry.kind == "code" and not any(entry.old):
            raise ValueError(entry.problem("add a line `- TEXT` with the code that no longer compiles"))
    return entries


def read() -> list[Entry]:
    try:
        return parse(Path(FILE).read_text(encoding="utf-8"))
    except ValueError as error:
        sys.exit(f"error: {error}")


def title(text: str) -> str:
    return " ".join(text.split()).rstrip(".")


def upgrade_steps(changelog: str, release: str) -> set[str]:
    """Returns the titles of the steps that are newer than the release."""
    newer = re.split(rf"^## {re.escape(release)}(?!\S)", changelog, flags=re.MULTILINE)[0]
    sections = re.findall(r"^### Upgrade steps\n(.*?)(?=^#{2,3} |\Z)", newer, re.MULTILINE | re.DOTALL)
    return {title(bold) for bold in re.findall(r"^- \*\*(.+?)\*\*", "".join(sections), re.MULTILINE | re.DOTALL)}


def missing_steps(entries: list[Entry], steps: set[str]) -> list[str]:
    return [
        entry.problem(
            f"add the bullet `- **{title(entry.step)}.** …` to the newest `### Upgrade steps` of CHANGELOG.md"
            if entry.step
            else "put this entry below a line `step TITLE`, with the title of its upgrade step in CHANGELOG.md"
        )
        for entry in entries
        if title(entry.step) not in steps
    ]


def unlisted(what: str, entry: str) -> str:
    return f"{what}. If users gain by that, add an upgrade step to CHANGELOG.md, and this to {FILE}:\n{entry}"


def report(problems: list[str]) -> int:
    """Returns the exit code."""
    for problem in problems:
        print(f"error: {problem}", file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(report(missing_steps(read(), upgrade_steps(Path("CHANGELOG.md").read_text(encoding="utf-8"), sys.argv[1]))))
