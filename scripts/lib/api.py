"""Finds the published crates, and their public names in the output of scripts/lib/rustdoc-json."""

import argparse
import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

Json = dict[str, Any]

# A program must enable each of these features, or one of the alternatives in `amqp091|amqp10`.
Features = frozenset[str]


class Name(NamedTuple):
    """One public path of an item. That of a function ends with `()`."""

    path: str
    definition: str
    features: Features


def published() -> list[Json]:
    metadata = subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"])
    return [crate for crate in json.loads(metadata)["packages"] if crate["publish"] != []]


def default_features(features: dict[str, list[str]], feature: str = "default") -> set[str]:
    return {feature}.union(*(default_features(features, enabled) for enabled in features.get(feature, [])))


def is_shown(item: Json) -> bool:
    return {"other": "#[doc(hidden)]"} not in item["attrs"]


class Crate:
    def __init__(self, rustdoc: Json, defaults: set[str]) -> None:
        self.items = {item["id"]: item for item in rustdoc["index"].values()}
        self.root = self.items[rustdoc["root"]]
        self.defaults = defaults
        self.definitions = {int(key): ("::".join(found["path"]), found["kind"]) for key, found in rustdoc["paths"].items()}
        self.defined = {definition: self.items[key] for key, definition in self.definitions.items() if key in self.items}
        # rustdoc does not list an `impl` in its module, so only its file tells which features it needs.
        self.files: dict[str, Features] = {}
        self.add_files(self.root, frozenset())

    def add_files(self, module: Json, outer: Features) -> None:
        features = outer | self.own_features(module)
        self.files.setdefault(module["span"]["filename"], features)
        for child in self.all_of(module["inner"]["module"]["items"]):
            if "module" in child["inner"]:
                self.add_files(child, features)

    def all_of(self, keys: list[int]) -> list[Json]:
        return [self.items[key] for key in keys if key in self.items]

    def own_features(self, item: Json) -> Features:
        needed: list[list[str]] = []
        for attribute in map(str, item["attrs"]):
            features = re.findall(r'name: "feature", value: Some\("(.*?)"\)', attribute)
            if "CfgTrace(" in attribute and features:
                needed += [features] if "Any(" in attribute else [[feature] for feature in features]
        return frozenset("|".join(sorted(choice)) for choice in needed if self.defaults.isdisjoint(choice))

    def features(self, item: Json) -> Features:
        return self.own_features(item) | self.files.get((item["span"] or {}).get("filename", ""), frozenset())

    def members(self, item: Json) -> Iterator[tuple[Json, Features]]:
        """Yields the public fields, variants and associated items, with the features of their `impl`."""
        ((kind, inner),) = item["inner"].items()
        if kind not in ("struct", "enum", "variant", "trait"):
            return
        shape = inner["kind"] if isinstance(inner.get("kind"), dict) else {}
        fields = (shape.get("plain") or shape.get("struct") or {}).get("fields", [])
        for member in self.all_of(fields + inner.get("variants", []) + inner.get("items", [])):
            if kind != "struct" or member["visibility"] == "public":
                yield member, frozenset()
        for block in self.all_of(inner.get("impls", [])):
            if block["inner"]["impl"]["trait"] is None and is_shown(block):
                for member in self.all_of(block["inner"]["impl"]["items"]):
                    if member["visibility"] == "public":
                        yield member, self.features(block)


class Api:
    """The names that rustdoc shows. It follows re-exports from one crate into another."""

    def __init__(self, crates: list[Crate]) -> None:
        self.crates = {crate.root["name"]: crate for crate in crates}

    def names(self) -> Iterator[Name]:
        for name, crate in self.crates.items():
            yield from self.at(crate, crate.root, Name(name, name, frozenset()))

    def at(self, crate: Crate, item: Json, name: Name) -> Iterator[Name]:
        if not is_shown(item):
            return
        path, definition, features = name.path, name.definition, name.features | crate.features(item)
        suffix = "()" if "function" in item["inner"] else ""
        yield Name(path + suffix, definition + suffix, features)
        if "module" in item["inner"]:
            yield from self.in_module(crate, item, path, features)
        for member, needed in crate.members(item):
            word = member["name"]
            yield from self.at(crate, member, Name(f"{path}::{word}", f"{definition}::{word}", features | needed))

    def in_module(self, crate: Crate, module: Json, path: str, outer: Features) -> Iterator[Name]:
        for child in crate.all_of(module["inner"]["module"]["items"]):
            if child["visibility"] != "public" or not is_shown(child):
                continue
            named, features = child["inner"].get("use", child), outer | crate.features(child)
            definition = crate.definitions.get(named["id"], (f"{path}::{named['name']}", ""))
            owner = self.crates.get(definition[0].partition("::")[0], crate)
            target = crate.items.get(named["id"]) or owner.defined.get(definition)
            name = Name(f"{path}::{named['name']}", definition[0], features)
            if not named.get("is_glob"):
                yield from self.at(owner, target, name) if target else [name]
            elif target and "module" in target["inner"]:
                yield from self.in_module(owner, target, path, features)


def rust_names(crates: list[Json], rustdoc: Path) -> list[Name]:
    libraries = []
    for crate in crates:
        for target in crate["targets"]:
            if {"lib", "proc-macro"} & set(target["kind"]):
                described = json.loads((rustdoc / f"{target['name']}.json").read_bytes())
                libraries.append(Crate(described, default_features(crate["features"])))
    return list(Api(libraries).names())


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", choices=["published"], help="print the names of the published crates")
    parser.parse_args()
    print("\n".join(crate["name"] for crate in published()))
