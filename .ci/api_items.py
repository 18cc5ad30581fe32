"""Reads the public items of the workspace from rustdoc JSON.

A type is identified by its released path and not by its definition. Moving it and re-exporting it is therefore no
change, and using another type of the same name in a signature is one.
"""

import json
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from api_list import IMPL, Items, Key, resolve_aliases

Json = Any

TYPES = ("struct", "enum", "union", "trait")
# Traits that the compiler implements, and that stable code cannot name.
UNSTABLE_TRAITS = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}


@dataclass(frozen=True)
class Item:
    """An item and the library that defines it."""

    crate: str
    id: int
    data: Json = field(compare=False)

    @property
    def kind(self) -> str:
        return str(next(iter(self.data["inner"])))

    @property
    def inner(self) -> Json:
        return self.data["inner"][self.kind]

    @property
    def is_hidden(self) -> bool:
        return "doc(hidden)" in str(self.data["attrs"])

    def key(self, name: str | None = None) -> str:
        """Its name, marked where a module or a field can have the same one."""
        return str(name or self.data["name"]) + {"function": "()", "macro": "!"}.get(self.kind, "")


class Libraries:
    """The libraries of one source tree, and the paths by which their items can be imported."""

    def __init__(self, files: list[Path]) -> None:
        self.crates: dict[str, Json] = {file.stem: json.loads(file.read_text()) for file in files}
        self.definitions = {
            (tuple(summary["path"]), summary["kind"]): Item(name, int(id_), crate["index"][id_])
            for name, crate in self.crates.items()
            for id_, summary in crate["paths"].items()
            if summary["crate_id"] == 0 and id_ in crate["index"]
        }

    def find(self, crate: str, id_: int | None) -> Item | None:
        """Resolves an id of `crate` across libraries and plain aliases. None for private and third-party items."""
        data, summary = (self.crates[crate][table].get(str(id_)) for table in ("index", "paths"))
        if data and data["crate_id"] == 0:
            item: Item | None = Item(crate, data["id"], data)
        else:
            item = summary and self.definitions.get((tuple(summary["path"]), summary["kind"]))
        if item and item.kind == "type_alias" and (to := item.inner["type"].get("resolved_path")) and not to["args"]:
            return self.find(item.crate, to["id"]) or item
        return item

    def members(self, parent: Item, ids: list[int]) -> list[Item]:
        index = self.crates[parent.crate]["index"]
        return [Item(parent.crate, id_, index[str(id_)]) for id_ in ids if str(id_) in index]

    def children(self, module: Item) -> dict[str, Item | None]:
        named: dict[str, Item | None] = {}
        globbed: dict[str, Item | None] = {}
        for child in self.members(module, module.inner.get("items") or module.inner.get("variants", [])):
            if child.kind == "module" and child.key() == "internal" and child.is_hidden:
                continue
            if child.kind != "use":
                named[child.key()] = self.find(child.crate, child.id)
            elif (target := self.find(child.crate, child.inner["id"])) and child.inner["is_glob"]:
                globbed |= self.children(target)
            else:
                named[target.key(child.inner["name"]) if target else child.inner["name"]] = target
        return globbed | named

    def paths(self) -> Iterator[tuple[Key, Item | None]]:
        def walk(path: Key, item: Item | None) -> Iterator[tuple[Key, Item | None]]:
            yield path, item
            if item and item.kind == "module":
                for name, child in self.children(item).items():
                    yield from walk((*path, name), child)

        for name, crate in self.crates.items():
            # Their items are public only where another library re-exports them.
            if name not in ("coel_calls", "coel_os"):
                yield from walk((name,), self.find(name, crate["root"]))

    def implementations(self) -> Iterator[Item]:
        for name, crate in self.crates.items():
            yield from (Item(name, data["id"], data) for data in crate["index"].values() if "impl" in data["inner"])

    def mentioned(self, crate: str, node: Json) -> Iterator[Item]:
        """The items that a type or a list of types names."""
        if isinstance(node, dict):
            if "path" in node and (item := self.find(crate, node["id"])):
                yield item
            node = list(node.values())
        for child in node if isinstance(node, list) else []:
            yield from self.mentioned(crate, child)


@dataclass(frozen=True)
class Renderer:
    """Writes the signatures of one library, without parameter names and lifetimes."""

    libraries: Libraries
    names: dict[Item, str]
    released: Items
    crate: str
    self_type: str = "Self"

    def is_internal(self, path: Key, item: Item) -> bool:
        """Whether `item` is a hidden function or method that was never released, and that no implementor must write."""
        return item.kind == "function" and item.is_hidden and item.inner["has_body"] and path not in self.released

    def path(self, node: Json) -> str:
        if item := self.libraries.find(self.crate, node["id"]):
            if item.kind == "type_alias" and not item.inner["generics"]["params"]:
                return replace(self, crate=item.crate).render(item.inner["type"])
            name = self.names.get(item, item.key() if item.kind == "type_alias" else f"_::{item.key()}")
        else:
            summary = self.libraries.crates[self.crate]["paths"].get(str(node["id"]), {})
            crate, *_, name = summary.get("path", ["_", *node["path"].split("::")])
            if crate not in ("std", "core", "alloc") and summary.get("kind") != "trait":
                name = f"{'_' if crate in self.libraries.crates else crate}::{name}"
        return self.or_self(resolve_aliases(name) + self.render(node["args"]))

    def or_self(self, name: str) -> str:
        return "Self" if name == self.self_type else name

    def generics(self, node: Json) -> str:
        """Parameters and their bounds, wherever those are written."""
        bounds: dict[str, list[Json]] = {}
        for parameter in node["params"]:
            match parameter["kind"]:
                case {"type": {"is_synthetic": False} as inner}:
                    bounds[parameter["name"]] = list(inner["bounds"])
                case {"const": inner}:
                    bounds[parameter["name"]] = [inner["type"]]
        for predicate in node["where_predicates"]:
            if inner := predicate.get("bound_predicate"):
                bounds.setdefault(self.render(inner["type"]), []).extend(inner["bounds"])
        each = [f"{name}: {self.bounds(of)}".removesuffix(": ") for name, of in bounds.items()]
        return f"<{', '.join(each)}>" if each else ""

    def bounds(self, nodes: list[Json]) -> str:
        return " + ".join(sorted(filter(None, map(self.render, nodes))))

    def render(self, node: Json) -> str:
        render = self.render
        match node:
            case str():
                return "" if node.startswith("'") and node != "'static" else node
            case list():
                return ", ".join(filter(None, map(render, node)))
            case {"primitive": "never"}:
                return self.or_self("never")
            case {"path": _, "args": _}:
                return self.path(node)
            case {"angle_bracketed": inner}:
                arguments = render([*inner["args"], *inner["constraints"]])
                return f"<{arguments}>" if arguments else ""
            case {"borrowed_ref": inner}:
                static = "'static " * (inner["lifetime"] == "'static")
                return f"&{static}{'mut ' * inner['is_mutable']}{render(inner['type'])}"
            case {"raw_pointer": inner}:
                return ("*mut " if inner["is_mutable"] else "*const ") + render(inner["type"])
            case {"tuple": types}:
                return f"({render(types)})"
            case {"slice": element}:
                return f"[{render(element)}]"
            case {"array": inner}:
                return f"[{render(inner['type'])}; {inner['len']}]"
            case {"impl_trait": bounds}:
                return f"impl {self.bounds(bounds)}"
            case {"dyn_trait": inner}:
                return f"dyn {self.bounds(inner['traits'])}"
            case {"use": captures}:
                return f"use<{render(captures)}>"
            case {"self_type": type_, "name": name}:
                return f"{render(type_)}::{name}"
            case {"binding": binding, "name": name}:
                return f"{name} = {render(binding)}"
            case {"trait": trait, "generic_params": _}:
                return ("?" if node.get("modifier") == "maybe" else "") + render(trait)
            case {"sig": {"inputs": inputs, "output": result}, "header": header}:
                qualifiers = "".join(f"{word} " for word in ("const", "async", "unsafe") if header[f"is_{word}"])
                generics = self.generics(node["generics"]) if "generics" in node else ""
                inputs = [render(type_).replace("Self", name) if name == "self" else type_ for name, type_ in inputs]
                return f"{qualifiers}fn{generics}" + render({"inputs": inputs, "output": result})
            case {"inputs": inputs, "output": result}:
                return f"({render(inputs)})" + (f" -> {render(result)}" if result else "")
            case dict():
                return " ".join(filter(None, map(render, node.values())))
        return ""

    def describe(self, path: Key, item: Item) -> Items:
        """An item with its fields, variants or trait items."""
        if self.is_internal(path, item):
            return {}
        kind, inner, ids = item.kind, item.inner, []
        match kind:
            case "function":
                signature = self.render(inner)
            case "struct_field":
                signature = f"field {self.render(inner)}"
            case "constant" | "static" | "assoc_const" | "assoc_type" | "type_alias":
                signature = f"{kind} {self.render([inner['type'], self.bounds(inner.get('bounds', []))])}".strip()
            case "trait":
                ids = inner["items"]
                signature = f"trait{self.generics(inner['generics'])} {self.bounds(inner['bounds'])}".strip()
                signature += ", unsafe" * inner["is_unsafe"] + ", dyn" * inner["is_dyn_compatible"]
            case "struct" | "enum" | "union" | "variant":
                match inner:
                    case {"kind": {"tuple": ids}}:
                        is_open = None in ids
                    case {"kind": {"plain": named}} | {"kind": {"struct": named}} | ({"fields": _} as named):
                        ids, is_open = named["fields"], named["has_stripped_fields"]
                    case _:
                        ids, is_open = inner.get("variants", []), False
                signature = kind + (self.generics(inner["generics"]) if "generics" in inner else "")
                signature += " .." * (is_open or "non_exhaustive" in item.data["attrs"])
            case _:
                signature = kind
        items = {path: signature}
        for member in self.libraries.members(item, ids):
            key = (*path, member.key())
            items |= self.describe(key, member)
            default = {"function": "has_body", "assoc_const": "value", "assoc_type": "type"}.get(member.kind)
            if default and not member.inner[default]:
                items[key] = f"required {items[key]}"
        return items

    def implementation(self, path: Key, block: Item, is_for_owner: bool) -> Items:
        """The methods of an inherent `impl`, or one entry for that of a trait."""
        inner, members = block.inner, self.libraries.members(block, block.inner["items"])
        type_ = self.render(inner["for"])
        inside = replace(self, self_type=type_)
        # The bounds of automatic implementations depend on the compiler.
        generics = "" if inner["is_synthetic"] else self.generics(inner["generics"])
        context = ("" if is_for_owner and "<" not in type_ else f" for {type_}") + (generics and f" where {generics}")
        if inner["trait"] is None:
            methods: Items = {}
            for member in members:
                methods |= inside.describe((*path, member.key() + context), member)
            return methods
        trait = inside.render(inner["trait"])
        if inner["is_negative"] or trait in UNSTABLE_TRAITS:
            return {}
        types = [f" ({it.key()} = {inside.render(it.inner['type'])})" for it in members if it.kind == "assoc_type"]
        return {(*path, IMPL + trait + "".join(sorted(types)) + ("" if inner["is_synthetic"] else context)): ""}


def public_items(files: list[Path], released: Items, is_release: bool = False) -> Items:
    """Every item that is not internal. A type is described at one path, to which its others refer.

    With `is_release`, that path is chosen afresh, instead of being the one in `released`.
    """
    libraries = Libraries(files)
    listed = {path for path, signature in released.items() if signature.startswith(TYPES) and not is_release}
    paths = sorted(libraries.paths(), key=lambda entry: (entry[0] not in listed, len(entry[0]), entry[0]))
    homes = {item: path for path, item in reversed(paths) if item and item.kind in TYPES}
    listed = listed or set(homes.values())
    uses = Counter(path[-1] for path in listed)
    names = {
        item: path[-1] if path in listed and uses[path[-1]] == 1 else "::".join(path) for item, path in homes.items()
    }

    items: Items = {}
    for path, item in paths:
        if item is None:
            items[path] = "third-party"
        elif homes.get(item, path) != path:
            items[path] = f"= {names[item]}"
        else:
            items |= Renderer(libraries, names, released, item.crate).describe(path, item)
    for block in libraries.implementations():
        mentioned = libraries.mentioned(block.crate, [block.inner["for"], block.inner["trait"]])
        types = [item for item in mentioned if item.kind in TYPES]
        if types and all(item in homes for item in types):
            target = libraries.find(block.crate, block.inner["for"].get("resolved_path", {}).get("id"))
            renderer = Renderer(libraries, names, released, block.crate)
            items |= renderer.implementation(homes[types[0]], block, target == types[0])
    return items
