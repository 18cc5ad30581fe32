"""Runs cargo-semver-checks against a release, and type-checks its tests against the working tree."""

import argparse
import gc
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from compat_build import Compiler, Externs, check_dropped_dependencies, libraries, output, packages, working_libraries

# cargo-semver-checks needs them to tell which types are exhaustive.
PRIVATE_ITEMS = "--document-private-items"

# Replacements in private code that let a release compile with the current dependencies, and its tests with the current
# `internal` modules: file, old text, new text.
DRAFT_SETUP = ("model/tests/it/self_check.rs", "low_priority: false, budget", "yields: Default::default(), budget")
PATCHES = {
    "73a731f": [DRAFT_SETUP],
    "ad11968": [DRAFT_SETUP],
    "2090dfa": [
        ("tests/sim/models/hosting.rs", "  Surroundings {", "  Surroundings { encoders: Default::default(),"),
        ("tests/sim/models/hosting.rs", "| Surroundings {", "| Surroundings { encoders: Default::default(),"),
    ],
    "4994005": [
        ("gossip/src/swarm.rs", " noise,", ""),
        ("gossip/src/swarm.rs", "noise::", "libp2p_tls::"),
    ],
}

# cargo-semver-checks reports these for every path that is hidden or re-exported from another crate, although it still
# resolves. .ci/api reports the paths that do not.
PATH_LINTS = re.compile(
    r"(module|struct|enum|trait|function|inherent_method|pub_module_level_const|pub_static)_(missing|now_doc_hidden)"
)


def extract(commit: str, folder: Path) -> Path:
    """Extracts a release into `folder`, unless a run with the same compiler and patches has. Returns its tree."""
    patches = PATCHES.get(commit[:7], [])
    tree, stamp, version = folder / "src", folder / "stamp", output("rustc", "--version") + repr(patches)
    if not stamp.exists() or stamp.read_text() != version:
        shutil.rmtree(folder, ignore_errors=True)
        tree.mkdir(parents=True)
        output("git", "archive", f"--output={folder / 'src.tar'}", commit)
        output("tar", "-xf", str(folder / "src.tar"), "-C", str(tree))
        (folder / "src.tar").unlink()
        for name, old, new in patches:
            (tree / name).write_text((tree / name).read_text().replace(old, new))
        stamp.write_text(version)
    return tree


def baseline(tree: Path, externs: Externs) -> list[Path]:
    """A release's rustdoc JSON, which is generated once."""
    out, members = tree.parent / "baseline", libraries(tree)
    files = [out / f"{package.name}.json" for package in members]
    if not all(file.exists() for file in files):
        compiler = Compiler(dict(externs), out)
        for package, file in zip(members, files, strict=True):
            print(f"Building the baseline of {package.name}", file=sys.stderr)
            if not file.exists():
                compiler.document(package, PRIVATE_ITEMS)
            if any(package.name in other.dependencies for other in members):
                compiler.check(package)
    return files


def semver_breaks(old: Path, new: Path) -> dict[str, str]:
    """The findings of cargo-semver-checks for one library, without their source locations."""
    command = ["cargo-semver-checks", "semver-checks", "--release-type=minor", "--color=never"]
    command += [f"--baseline-rustdoc={old}", f"--current-rustdoc={new}"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    failures = re.findall(
        r"^--- failure (\w+):.*?^Failed in:\n((?:  [^\n]*\n?)+)", result.stdout, re.DOTALL | re.MULTILINE
    )
    if result.returncode != 0 and not failures:
        sys.exit(f"{result.stderr}error: cargo-semver-checks failed on {old.stem}")
    found: dict[str, str] = {}
    for lint, lines in failures:
        if not PATH_LINTS.fullmatch(lint):
            for line in lines.splitlines():
                finding = re.sub(r",? (previously )?(in |at )?(file )?\S+\.rs:\d+", "", line.strip())
                found[f"semver {old.stem} {lint}: {finding}"] = ""
    return found


def find_breaks(commit: str, work: Path) -> dict[str, str]:
    # A release's tests need the dev-dependencies too.
    externs, checked = working_libraries("test-all", "--release", "--no-run")
    tree = extract(commit, work / commit[:7])
    dropped = check_dropped_dependencies(tree, externs, checked, tree.parent / "dependencies")
    old = baseline(tree, externs | dropped)
    compiler = Compiler(externs, work / "current")
    new = {package.name: compiler.document_if_changed(package, PRIVATE_ITEMS) for package in libraries(Path.cwd())}
    found: dict[str, str] = {}
    for file in old:
        if file.stem in new:
            print(f"Running cargo-semver-checks on {file.stem}", file=sys.stderr)
            found |= semver_breaks(file, new[file.stem])
    compiler = Compiler(externs | dropped, compiler.out)
    for package in packages(tree):
        for test in package.tests:
            errors = compiler.test_errors(package, test, tree)
            print(f"{test.relative_to(tree)}: {len(errors)} lines do not compile", file=sys.stderr)
            found |= {f"test {location}": message for location, message in errors.items()}
    return found


def main() -> int:
    parser = argparse.ArgumentParser(prog=".ci/compat", description=__doc__)
    parser.add_argument("release", help="commit or tag of the release")
    arguments = parser.parse_args()
    command = ["git", "rev-parse", "--verify", "--quiet", "--end-of-options", f"{arguments.release}^{{commit}}"]
    commit = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout.strip()
    if not commit:
        parser.error(f"{arguments.release} is not a commit in this repository (a shallow clone may lack it)")

    # Collection takes most of the time of parsing large JSON files, which have no cycles.
    gc.disable()
    found = find_breaks(commit, Path(os.environ["CARGO_TARGET_DIR"]) / "compat")
    listed = Path(".ci/compat-known") / f"{commit[:7]}.txt"
    lines = listed.read_text().splitlines() if listed.exists() else []
    # The other lines record changed paths. .ci/api keeps every path that the latest release still has.
    known = {line for line in lines if line.startswith(("semver ", "test "))}
    new, fixed = sorted(found.keys() - known), sorted(known - found.keys())
    for line in fixed:
        print(f"fixed: {line}")
    for line in new:
        print(f"NEW: {line}" + (f" ({found[line]})" if found[line] else ""))
    print(f"{commit[:7]}: {len(new)} new breaks, {len(found) - len(new)} known, {len(fixed)} fixed ({listed})")
    return 1 if new else 0


if __name__ == "__main__":
    sys.exit(main())
