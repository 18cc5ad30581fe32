"""Lists of public items: their text form, and which differences between two of them break a caller."""

import re
from collections import defaultdict
from collections.abc import Iterator

# A path, continued by the name of a field, a variant, a method or an implemented trait.
Key = tuple[str, ...]
# Each item's signature. That of a type ends in ` ..` if callers cannot list all of its fields or variants.
Items = dict[Key, str]

IMPL = "impl "
AUTO_TRAITS = {"RefUnwindSafe", "Send", "Sync", "Unpin", "UnwindSafe"}


def dump(items: Items) -> str:
    """One indented line for each item, with tabs between its name, its signature and the traits that it implements."""
    traits: dict[Key, set[str]] = defaultdict(set)
    for key in filter(is_impl, items):
        traits[key[:-1]].add(key[-1].removeprefix(IMPL))
    lines = []
    for key in sorted(key for key in items if not is_impl(key)):
        short = traits[key] - AUTO_TRAITS | {"auto"} if traits[key] >= AUTO_TRAITS else traits[key]
        lines.append("\t".join([" " * (len(key) - 1) + key[-1], items[key], *sorted(short)]) + "\n")
    return "".join(lines)


def resolve_aliases(text: str) -> str:
    """Gives `!` and its alias `Infallible` one name."""
    return re.sub(r"\bInfallible\b", "never", text)


def parse(text: str) -> Items:
    items: Items = {}
    key: Key = ()
    for line in resolve_aliases(text).splitlines():
        name, signature, *traits = line.split("\t")
        key = (*key[: len(name) - len(name.lstrip())], name.lstrip())
        items[key] = signature
        for trait in traits:
            items |= {(*key, IMPL + each): "" for each in (AUTO_TRAITS if trait == "auto" else [trait])}
    return items


def is_impl(key: Key) -> bool:
    return key[-1].startswith(IMPL)


def breaks(old: Items, new: Items) -> Iterator[str]:
    for key in sorted(old.keys() | new.keys()):
        path, parent = "::".join(key), key[:-1]
        if key not in new:
            if not parent or parent in new:
                yield f"removed {path}"
        elif key not in old:
            must_be_listed = new[key].startswith(("field ", "variant", "required "))
            if must_be_listed and old.get(parent, "module") != "module" and not old[parent].endswith(" .."):
                yield f"added {path}, which existing literals, patterns or implementations lack"
        elif old[key] not in (new[key], f"required {new[key]}", new[key].removeprefix("const ")):
            yield f"changed {path}: `{old[key]}` is now `{new[key]}`"


def additions(old: Items, new: Items) -> set[str]:
    """The new items, except trait implementations."""
    return {f"{'::'.join(key)}\t{new[key]}" for key in new.keys() - old.keys() if not is_impl(key)}
