"""Compares two public APIs in rustdoc JSON, path by path.

This covers what cargo-semver-checks does not: hidden items, re-exports from other crates, and the types in signatures.
Types are compared by name, so that moving one is not a change.
"""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

Json = Any

# Traits that the compiler implements, and that stable code cannot name.
UNSTABLE_TRAITS = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}


@dataclass(frozen=True)
class Item:
    """An item and the crate that defines it. `data` is None for items of other projects."""

    crate: str
    data: Json

    @property
    def kind(self) -> str:
        return str(next(iter(self.data["inner"]))) if self.data else "external"

    @property
    def inner(self) -> Json:
        return self.data["inner"][self.kind]


@dataclass
class Shape:
    """What a caller can depend on in an item."""

    signature: str
    # Fields, variants, associated items and trait implementations.
    members: dict[str, "Shape"] = field(default_factory=dict)
    # The members that a literal, a match or an implementation must list. None if callers cannot list them all.
    required: set[str] | None = None


def render(node: Json) -> str:
    """A type, or a list of bounds or arguments, without module paths and lifetimes."""
    match node:
        case None | {"lifetime": str(), "type": None} | {"outlives": _}:
            return ""
        case str():
            return node
        case list():
            return ", ".join(filter(None, map(render, node)))
        case {"path": str(path), "args": arguments}:
            return path.rsplit("::", 1)[-1] + render(arguments)
        case {"angle_bracketed": inner}:
            arguments = render([*inner["args"], *inner["constraints"]])
            return f"<{arguments}>" if arguments else ""
        case {"borrowed_ref": inner}:
            return ("&mut " if inner["is_mutable"] else "&") + render(inner["type"])
        case {"lifetime": _} if len(node) == 1:
            return ""
        case {"tuple": types}:
            return f"({render(types)})"
        case {"slice": element}:
            return f"[{render(element)}]"
        case {"array": inner}:
            return f"[{render(inner['type'])}; {inner['len']}]"
        case {"impl_trait": bounds}:
            return f"impl {render(bounds)}"
        case {"dyn_trait": inner}:
            return f"dyn {render(inner['traits'])}"
        case {"trait": trait, "generic_params": _}:
            return render(trait)
        case {"sig": signature}:
            return f"fn({render([type_ for _, type_ in signature['inputs']])}) -> {render(signature['output']) or '()'}"
        case {"inputs": inputs, "output": result}:
            return f"({render(inputs)}) -> {render(result) or '()'}"
        case dict():
            return " ".join(filter(None, map(render, node.values())))
    return ""


class Api:
    """The libraries of one source tree."""

    def __init__(self, files: list[Path]) -> None:
        self.crates: dict[str, Json] = {file.stem: json.loads(file.read_text()) for file in files}
        self.definitions = {
            (tuple(summary["path"]), summary["kind"]): Item(name, crate["index"][id_])
            for name, crate in self.crates.items()
            for id_, summary in crate["paths"].items()
            if summary["crate_id"] == 0 and id_ in crate["index"]
        }

    def item(self, crate: str, id_: int | None) -> Item:
        """Resolves an id of `crate`, which may refer to another library."""
        if data := self.crates[crate]["index"].get(str(id_)):
            return Item(crate, data)
        summary = self.crates[crate]["paths"].get(str(id_))
        return (summary and self.definitions.get((tuple(summary["path"]), summary["kind"]))) or Item(crate, None)

    def children(self, module: Item) -> dict[str, Item]:
        """The public names of a module. A function's name ends in `()`, because a module can have the same one."""
        named: dict[str, Item] = {}
        globbed: dict[str, Item] = {}
        for id_ in module.inner["items"]:
            child = self.item(module.crate, id_)
            if not child.data or child.data["visibility"] != "public":
                continue
            name = child.data["name"]
            if child.kind == "use":
                use, child = child.inner, self.item(child.crate, child.inner["id"])
                if use["is_glob"]:
                    globbed |= self.children(child) if child.kind == "module" else {}
                    continue
                name = use["name"]
            named[name + ("()" if child.kind == "function" else "")] = child
        return globbed | named

    def paths(self) -> dict[str, Item]:
        """Every importable path."""

        def walk(path: str, item: Item) -> Iterator[tuple[str, Item]]:
            yield path, item
            if item.kind == "module":
                for name, child in self.children(item).items():
                    yield from walk(f"{path}::{name}", child)

        return {
            path: item
            for name, crate in self.crates.items()
            for path, item in walk(name, self.item(name, crate["root"]))
        }

    def shape(self, item: Item) -> Shape:
        kind = item.kind
        if kind == "type_alias":
            target = self.item(item.crate, item.inner["type"].get("resolved_path", {}).get("id"))
            return self.shape(target) if target.data else Shape(render(item.inner["type"]))
        if kind == "function":
            qualifiers = "".join(f"{word} " for word in ("async", "unsafe") if item.inner["header"][f"is_{word}"])
            return Shape(qualifiers + render(item.inner))
        if kind in ("constant", "static", "assoc_const"):
            return Shape(render(item.inner["type"]))
        if kind == "struct_field":
            return Shape(render(item.inner))
        if kind == "trait":
            items = {each.data["name"]: each for each in (self.item(item.crate, id_) for id_ in item.inner["items"])}
            required = {
                name for name, each in items.items() if not (each.inner.get("has_body") or each.inner.get("value"))
            }
            return Shape(kind, {name: self.shape(each) for name, each in items.items()}, required)
        if kind in ("struct", "enum", "variant"):
            return self.data_type(item)
        return Shape(kind)

    def data_type(self, item: Item) -> Shape:
        match item.inner:
            case {"variants": ids} | {"kind": {"tuple": ids}}:
                pass
            case {"kind": {"plain": {"fields": ids}}} | {"kind": {"struct": {"fields": ids}}}:
                pass
            case _:
                ids = []
        parts = [self.item(item.crate, id_) for id_ in ids]
        public = [part for part in parts if item.kind != "struct" or part.data["visibility"] == "public"]
        shape = Shape(item.kind, {part.data["name"]: self.shape(part) for part in public})
        if len(public) == len(parts) and "non_exhaustive" not in item.data["attrs"]:
            shape.required = set(shape.members)
        for block in (self.item(item.crate, id_).inner for id_ in item.inner.get("impls", [])):
            if block["trait"] is None:
                for member in (self.item(item.crate, id_) for id_ in block["items"]):
                    if member.data["visibility"] == "public":
                        name = member.data["name"] + ("()" if member.kind == "function" else "")
                        shape.members[name] = self.shape(member)
            elif not (block["is_negative"] or render(block["trait"]) in UNSTABLE_TRAITS):
                shape.members[f"<impl {render(block['trait'])}>"] = Shape("impl")
        return shape


def differences(path: str, old: Shape, new: Shape) -> Iterator[tuple[str, str]]:
    """The changes from `old` to `new` that can break a caller, each with details."""
    # A unit variant that became an associated constant is still usable in expressions and patterns.
    if old.signature == "variant" != new.signature and not old.members:
        return
    if old.signature != new.signature:
        yield f"changed {path}", f"{old.signature} is now {new.signature}"
        return
    for name, member in old.members.items():
        if name in new.members:
            yield from differences(f"{path}::{name}", member, new.members[name])
        else:
            yield f"removed {path}::{name}", ""
    if old.required is not None:
        if new.required is None:
            yield f"changed {path}", "no longer exhaustive"
        for name in sorted((new.required or set()) - old.required):
            yield f"added {path}::{name}", ""


def breaks(old: Api, new: Api) -> dict[str, str]:
    """Every break, with details. A change to an item with several paths is reported once."""
    found: dict[str, str] = {}
    current = new.paths()
    compared: set[tuple[int, int]] = set()
    for path, item in sorted(old.paths().items(), key=lambda entry: (entry[0].count("::"), entry[0])):
        if path not in current:
            if path.rpartition("::")[0] in current or "::" not in path:
                found[f"removed {path}"] = ""
        elif (pair := (id(item.data), id(current[path].data))) not in compared:
            compared.add(pair)
            found.update(differences(path, old.shape(item), new.shape(current[path])))
    return found
