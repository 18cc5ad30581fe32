"""Compares the crates' public items with the list of released ones (docs/design/build.md)."""

import argparse
import gc
import hashlib
import os
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from api_items import public_items
from api_list import additions, breaks, dump, parse
from compat_build import Compiler, libraries, working_libraries

# The lists of accepted breaks are closed. These digests ignore only the mark of a break that has been fixed.
ACCEPTED = {"35fbcdc.txt": "3986b276f5f16352", "4994005.txt": "73a365b22e4c9715"}
FIXED = "fixed: "


def digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def newly_accepted(folder: Path) -> Iterator[str]:
    for file in sorted(folder.iterdir()):
        lines = [line.removeprefix(FIXED) for line in file.read_text().splitlines(keepends=True)]
        if digest("".join(lines)) != ACCEPTED.get(file.name):
            yield f"{file} may only shrink: the one allowed change is to start a line with `{FIXED}`"


def write_release(files: list[Path], lists: Path, release: str) -> None:
    file = lists / "released.txt"
    earlier = parse(file.read_text().split("\n", 1)[1]) if file.exists() else {}
    text = dump(public_items(files, earlier, is_release=True))
    file.write_text(f"# Written by .ci/api --release {release}, digest {digest(text)}\n{text}")
    (lists / "unreleased.txt").write_text("")


def compare(files: list[Path], lists: Path, update: bool = False) -> list[str]:
    """The differences between rustdoc's `files` and the lists. `update` accepts new items, but never a break."""
    header, text = (lists / "released.txt").read_text().split("\n", 1)
    if not header.endswith(digest(text)):
        return [f"{lists / 'released.txt'} was edited; restore it"]
    released = parse(text)
    current = public_items(files, released)
    problems, added, file = list(breaks(released, current)), additions(released, current), lists / "unreleased.txt"
    if update and not problems:
        file.write_text("".join(f"{line}\n" for line in sorted(added)))
    listed = set(file.read_text().splitlines())
    problems += [f"unlisted {line}" for line in sorted(added - listed)]
    return problems + [f"stale {line}" for line in sorted(listed - added)]


def main() -> int:
    parser = argparse.ArgumentParser(prog=".ci/api", description=__doc__)
    parser.add_argument("--update", action="store_true", help="record the new public items as intended")
    parser.add_argument("--release", metavar="NAME", help="if the check passes, record all items as released")
    arguments = parser.parse_args()

    # Collection takes most of the time of parsing large JSON files, which have no cycles.
    gc.disable()
    externs, _ = working_libraries("build", "--workspace")
    compiler = Compiler(externs, Path(os.environ["CARGO_TARGET_DIR"]) / "api")
    with ThreadPoolExecutor(min(4, len(os.sched_getaffinity(0)))) as pool:
        # The last libraries take longest.
        files = list(pool.map(compiler.document_if_changed, reversed(libraries(Path.cwd()))))
    lists = Path(".ci/api-items")
    problems = [*compare(files, lists, arguments.update), *newly_accepted(Path(".ci/compat-known"))]
    print("\n".join(problems) or f"The public items of {len(files)} libraries match {lists}.")
    if any(problem.startswith(("unlisted", "stale")) for problem in problems):
        print("Make new items pub(crate), export them from `internal`, or mark functions and methods #[doc(hidden)].")
        print("For intended API, run .ci/api --update.")
    if arguments.release and not problems:
        write_release(files, lists, arguments.release)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
