"""Prints what the command-line tool accepts, according to its help: one subcommand, argument or value a line.

    python3 commands.py PATH_OF_THE_TOOL
"""

import re
import subprocess
import sys


def entries(text, heading):
    """Returns the entries of a section of the help, each on one line."""
    section = re.search(rf"^{heading}:\n(.*?)(?=^\S|\Z)", text, re.M | re.S)
    return [" ".join(it.split()) for it in re.split(r"\n(?= {2,6}\S)", section[1]) if it.strip()] if section else []


def values(entry):
    listed = re.search(r"\[possible values: (.*?)\]", entry)
    return listed[1].split(", ") if listed else re.findall(r" - ([\w-]+)(?::|(?= - |$))", entry.partition("Possible values:")[2])


def lines(tool, command):
    text = subprocess.run([tool, *command, "--help"], check=True, capture_output=True, text=True, env={}).stdout
    if command:
        yield command
    arguments = []
    for entry in entries(text, "Arguments"):
        for value in values(entry):
            yield [*command, *arguments, value]
        arguments.append("<" + re.match(r"[<\[](\w+)", entry)[1] + ">")
        if not values(entry):
            yield [*command, *arguments]
        if re.match(r"\S+\.\.\.", entry):
            yield [*command, *arguments, arguments[-1]]
    for entry in entries(text, "Options"):
        short, flag, value = re.match(r"(?:(-\w), )?(--[\w-]+)( <)?", entry).groups()
        for name in filter(None, [short, flag] if flag != "--help" else []):
            yield [*command, name + ("=" if value else "")]
        for value in values(entry):
            yield [*command, f"{flag}={value}"]
        for variable in re.findall(r"\[env: (\w+)", entry):
            yield [*command, "$" + variable]
    for entry in entries(text, "Commands"):
        if (name := entry.split()[0]) != "help":
            yield from lines(tool, [*command, name])


for line in lines(sys.argv[1], []):
    print(*line)
