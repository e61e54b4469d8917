"""Checks that the Rust blocks of a release's documents compile against the working tree, after the listed upgrades.

    python3 blocks.py FOLDER_WITH_THE_DOCUMENTS

It calls rustc itself, with the libraries that clippy has checked. A package for the blocks would need other builds of
those libraries, or make Cargo check the tests of the guides again after each run.
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import breaks
from api import Json
from breaks import Entry

# The code of each module, by its name.
Modules = dict[str, str]
# Returns the errors of the modules that have some. An error without a place is under the empty name.
Compiler = Callable[[Modules], dict[str, str]]


def modules_of(documents: Path) -> Modules:
    """Runs the release's own build script, which knows how its blocks form programs."""
    package, output = documents / "docs/tests", documents / "modules"
    output.mkdir()
    variables = os.environ | {"CARGO_MANIFEST_DIR": str(package), "OUT_DIR": str(output)}
    build = ["rustc", "--edition=2024", "--cap-lints=allow", str(package / "build.rs"), "--out-dir", str(output)]
    subprocess.run(build, env=variables, check=True)
    subprocess.run(output / "build", env=variables, check=True, stdout=subprocess.DEVNULL)
    # The script adds a test that runs `main`, with a function of the test executable.
    runner = re.compile(r"^#\[test\] fn \w+\(\) \{ crate::.*", re.MULTILINE)
    files = sorted(file for file in output.glob("*.rs") if file.stem != "examples")
    return {file.stem: runner.sub("", file.read_text(encoding="utf-8")) for file in files}


def libraries() -> list[str]:
    """Returns the options of rustc for the dependencies of docs/tests."""
    host = subprocess.check_output(["rustc", "--print=host-tuple"], text=True).strip()
    options = ["--quiet", "--locked", "--all-features"]
    metadata = json.loads(subprocess.check_output(["cargo", "metadata", *options, "--format-version=1", "--filter-platform", host]))
    (package,) = (package["id"] for package in metadata["packages"] if package["name"] == "postrider-doc-tests")
    names = {used["pkg"]: used["name"] for node in metadata["resolve"]["nodes"] if node["id"] == package for used in node["deps"]}
    # With the options of scripts/check, or Cargo would check the workspace again.
    clippy = ["cargo", "clippy", *options, "--workspace", "--test=guides", "--message-format=json-render-diagnostics"]
    built = subprocess.run([*clippy, "--", "-D", "warnings"], stdout=subprocess.PIPE, check=False)
    if built.returncode != 0:
        sys.exit("error: today's guides must pass clippy first")
    found = set()
    for message in map(json.loads, built.stdout.splitlines()):
        if message["reason"] == "compiler-artifact" and message["package_id"] in names:
            file = Path(message["filenames"][0])
            # A library that a macro uses also has an `rlib`, with other features.
            if file.suffix == ".rmeta" or "proc-macro" in message["target"]["kind"]:
                found |= {f"--extern={names[message['package_id']]}={file}", f"-Ldependency={file.parent}"}
    return sorted(found)


def module_of(error: Json) -> str:
    for span in (span for span in error["spans"] if span["is_primary"]):
        while span["expansion"]:
            span = span["expansion"]["span"]
        return Path(span["file_name"]).stem
    return ""


def compiler(folder: Path, options: list[str]) -> Compiler:
    def errors(modules: Modules) -> dict[str, str]:
        for name, code in modules.items():
            (folder / f"{name}.rs").write_text(code, encoding="utf-8")
        (folder / "main.rs").write_text("".join(f"mod {name};\n" for name in modules), encoding="utf-8")
        command = ["rustc", "--edition=2024", "--test", "--emit=metadata", "--cap-lints=allow", "--error-format=json"]
        result = subprocess.run([*command, *options, "main.rs"], cwd=folder, capture_output=True, text=True, check=False)
        found: dict[str, str] = {}
        for message in (json.loads(line) for line in result.stderr.splitlines() if line.startswith("{")):
            if message["level"] == "error" and (name := module_of(message)) in modules:
                found[name] = found.get(name, "") + message["rendered"]
        return {"": result.stderr} if result.returncode != 0 and not found else found

    return errors


def page_of(module: str) -> str:
    """The tutorial counts as one page, because each of its steps repeats the code of those before."""
    return "tutorial" if module.startswith("tutorial_") else re.sub(r"(_line_\d+|_combined)$", "", module)


def upgraded(name: str, code: str, entries: list[Entry]) -> str:
    for entry in entries:
        if entry.subject in ("", page_of(name)):
            old = r"\s*".join(map(re.escape, " ".join(entry.old).split()))
            code = re.sub(old, "\n".join(entry.new).replace("\\", r"\\"), code)
    return code


def needless(modules: Modules, entries: list[Entry], errors: Compiler) -> Iterator[str]:
    """Yields a problem for each entry without which all blocks compile too."""
    trials: dict[int, Modules] = {}
    for entry in entries:
        others = [other for other in entries if other is not entry]
        without = {name: upgraded(name, code, others) for name, code in modules.items()}
        changed = [name for name, code in modules.items() if upgraded(name, code, entries) != without[name]]
        if changed:
            trials[entry.line] = {f"{name}_without_{entry.line}": without[name] for name in changed}
        else:
            yield entry.problem("this changes no Rust block of the release; correct or delete this entry")
    # Some errors end the compilation early, and so hide those of other modules.
    while trials and (failed := errors({name: code for trial in trials.values() for name, code in trial.items()})):
        if "" in failed:
            yield failed[""]
            return
        trials = {line: trial for line, trial in trials.items() if failed.keys().isdisjoint(trial)}
    for entry in entries:
        if entry.line in trials:
            yield entry.problem("the blocks compile without this change; delete this entry")


def problems(modules: Modules, entries: list[Entry], errors: Compiler) -> list[str]:
    entries = [entry for entry in entries if entry.kind == "code"]
    if failed := errors({name: upgraded(name, code, entries) for name, code in modules.items()}):
        what = "Rust blocks of the last release no longer compile. Each file above has the name of its page"
        advice = breaks.unlisted(what, "code\n- THE OLD TEXT\n+ WHAT A USER WRITES INSTEAD")
        return [f"\n{''.join(failed.values())}{advice}"]
    return list(needless(modules, entries, errors))


def main() -> int:
    documents = Path(sys.argv[1]).resolve()
    modules = modules_of(documents)
    if not modules:
        return breaks.report(["the build script of the release has found no Rust blocks"])
    return breaks.report(problems(modules, breaks.read(), compiler(documents / "modules", libraries())))


if __name__ == "__main__":
    sys.exit(main())
