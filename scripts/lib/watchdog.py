"""Runs a command that reports the results of tests, and kills it if a test hangs.

Rust's own test harness has no timeouts. Its tests run side by side, so one that hangs is soon the
only one left, and results stop arriving.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class Timeouts(NamedTuple):
    """In seconds."""

    between_results: float
    total: float


class Finished(NamedTuple):
    lines: list[str]
    # Why the command has failed, if it has.
    failure: str | None
    is_killed: bool
    seconds: float
    cpu_seconds: float


def kill_with_descendants(process: int) -> None:
    """Uses no process group, because Ctrl-C would not reach one."""
    children: list[str] = []
    with suppress(OSError):
        os.kill(process, signal.SIGSTOP)
        for thread in Path(f"/proc/{process}/task").iterdir():
            with suppress(OSError):
                children += (thread / "children").read_text().split()
        os.kill(process, signal.SIGKILL)
    for child in children:
        kill_with_descendants(int(child))


def run(
    command: list[str], folder: Path | None, is_result: Callable[[str], bool], timeouts: Timeouts
) -> Finished:
    """Collects the standard output of a command. Its standard error stays connected."""
    start = last_result = time.monotonic()
    lines: list[str] = []
    unfinished, failure = b"", None
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE) as process:
        assert process.stdout
        output, is_open, ended = process.stdout.fileno(), True, None
        while True:
            # A process that a test has left behind can keep the output open after the end.
            if is_open and select.select([output], [], [], 0 if ended else 0.1)[0]:
                chunk = os.read(output, 1 << 16)
                is_open = bool(chunk)
                *complete, unfinished = (unfinished + chunk).split(b"\n")
                new = [line.decode(errors="replace") for line in complete]
                lines += new
                if any(map(is_result, new)):
                    last_result = time.monotonic()
            elif ended:
                break
            elif not is_open:
                time.sleep(0.01)
            if ended:
                continue
            pid, status, usage = os.wait4(process.pid, os.WNOHANG)
            if pid:
                ended = usage
                process.returncode = os.waitstatus_to_exitcode(status)
            elif not failure:
                failure = overdue(timeouts, start, last_result)
                if failure:
                    kill_with_descendants(process.pid)
    if unfinished:
        lines.append(unfinished.decode(errors="replace"))
    is_killed = failure is not None
    if process.returncode != 0 and not is_killed:
        failure = f"exit code {process.returncode}"
    seconds, cpu_seconds = time.monotonic() - start, ended.ru_utime + ended.ru_stime
    return Finished(lines, failure, is_killed, seconds, cpu_seconds)


def overdue(timeouts: Timeouts, start: float, last_result: float) -> str | None:
    now = time.monotonic()
    if now - last_result > timeouts.between_results:
        return f"killed, because no test ended for {timeouts.between_results:g} s"
    if now - start > timeouts.total:
        return f"killed, because it ran for {timeouts.total:g} s"
    return None
