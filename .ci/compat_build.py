"""Type-checks and documents a source tree against the dependencies that Cargo has checked for the working tree.

Building a release with Cargo would compile all of its dependencies again, so this calls rustc and rustdoc directly.
"""

import itertools
import json
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

# Crate name to the file that `--extern` takes.
Externs = dict[str, Path]

# Members that are not libraries for other programs.
INTERNAL = {"coel_unify", "coel_fuzz", "coel_commit"}
# Dependencies whose current versions the releases do not compile with. No public item names them.
INCOMPATIBLE = {"rcgen", "sysinfo"}


@dataclass(frozen=True)
class Package:
    """A workspace member."""

    name: str
    version: str
    edition: str
    folder: Path
    dependencies: list[str]
    binaries: list[str]
    tests: list[Path]
    default_features: tuple[str, ...] = ()

    @property
    def library(self) -> Path:
        return self.folder / "src/lib.rs"


def crate_name(package: str) -> str:
    return package.replace("-", "_")


def packages(root: Path) -> list[Package]:
    """The members of the workspace at `root`, each after its dependencies."""
    workspace = tomllib.loads((root / "Cargo.toml").read_text())["workspace"]
    members: dict[str, Package] = {}
    for member in workspace["members"]:
        folder = root / member
        manifest = tomllib.loads((folder / "Cargo.toml").read_text())
        tables = [manifest, *manifest.get("target", {}).values()]
        tests = {folder / test["path"] for test in manifest.get("test", []) if "path" in test}
        package = Package(
            name=crate_name(manifest["package"]["name"]),
            version=workspace["package"]["version"],
            edition=workspace["package"]["edition"],
            folder=folder,
            dependencies=[crate_name(name) for table in tables for name in table.get("dependencies", {})],
            binaries=[binary["name"] for binary in manifest.get("bin", [])],
            tests=sorted(tests.union(folder.glob("tests/*.rs"), folder.glob("tests/*/main.rs"))),
            default_features=tuple(manifest.get("features", {}).get("default", [])),
        )
        members[package.name] = package

    ordered: dict[str, Package] = {}

    def visit(name: str) -> None:
        if name in members and name not in ordered:
            for dependency in members[name].dependencies:
                visit(dependency)
            ordered[name] = members[name]

    for name in members:
        visit(name)
    return list(ordered.values())


def libraries(root: Path) -> list[Package]:
    return [package for package in packages(root) if package.library.exists() and package.name not in INTERNAL]


def output(*command: str) -> str:
    """The standard output of a command that must succeed."""
    result = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    if result.returncode != 0:
        sys.exit(f"error: `{' '.join(command)}` failed")
    return result.stdout


def resolve(root: Path) -> tuple[dict[str, Any], dict[str, str]]:
    """A workspace's dependency graph by package id, and the ids of its members and their direct dependencies."""
    host = output("rustc", "--print", "host-tuple").strip()
    flags = ["--locked", "--format-version=1", f"--filter-platform={host}", f"--manifest-path={root / 'Cargo.toml'}"]
    metadata = json.loads(output("cargo", "metadata", *flags))
    manifests = {package["id"]: package for package in metadata["packages"]}
    graph = {node["id"]: manifests[node["id"]] | node for node in metadata["resolve"]["nodes"]}
    # No library needs the dependencies of these, and coel-unify names other versions of some crates.
    members = [graph[id_] for id_ in metadata["workspace_members"] if crate_name(graph[id_]["name"]) not in INTERNAL]
    direct = {dependency["name"]: dependency["pkg"] for member in members for dependency in member["deps"]}
    return graph, direct | {crate_name(member["name"]): member["id"] for member in members}


def check_working_tree() -> tuple[Externs, dict[str, Path]]:
    """Checks the working tree's libraries. Returns them and their direct dependencies, and every library by id."""
    # The same command as in CONTRIBUTING.md and .ci/run. With other lint flags, Clippy would check every crate again.
    flags = ["--workspace", "--all-targets", "--locked", "--quiet"]
    messages = output("cargo", "clippy", *flags, "--message-format=json-render-diagnostics", "--", "-D", "warnings")
    checked: dict[str, Path] = {}
    for message in map(json.loads, messages.splitlines()):
        if message["reason"] == "compiler-artifact" and not message["profile"]["test"]:
            # Dependencies of build scripts are compiled in full, and list an .rlib first.
            file, kinds = Path(message["filenames"][0]), message["target"]["kind"]
            # A package's binaries and examples have metadata too, and so has a procedural macro that is only checked.
            if kinds[0] not in ("bin", "example") and (file.suffix == ".rmeta") != ("proc-macro" in kinds):
                checked[message["package_id"]] = file
    _, direct = resolve(Path.cwd())
    return {name: checked[id_] for name, id_ in direct.items() if id_ in checked}, checked


def metadata_file(artifact: str) -> Path:
    """The .rmeta beside an .rlib, or else the artifact. A crate that also builds a C library has no .rmeta."""
    metadata = Path(artifact).with_suffix(".rmeta")
    return metadata if artifact.endswith(".rlib") and metadata.exists() else Path(artifact)


def linted_libraries(*command: str) -> tuple[Externs, dict[str, Path]]:
    """Like `check_working_tree`, for what a Cargo command builds through .ci/compile-and-lint."""
    members = {package.folder for package in packages(Path.cwd()) if package.name not in INTERNAL}
    externs: Externs = {}
    copies: dict[str, list[tuple[bool, Path]]] = {}
    for message in map(json.loads, output(*command, "--message-format=json-render-diagnostics").splitlines()):
        if message["reason"] != "compiler-artifact" or message["target"]["kind"] == ["custom-build"]:
            continue
        file, is_library = metadata_file(message["filenames"][-1]), message["executable"] is None
        if is_library:
            copies.setdefault(message["package_id"], []).append((message["profile"]["opt_level"] != "0", file))
        if Path(message["manifest_path"]).parent in members and (is_library or message["profile"]["test"]):
            # Cargo's messages do not tell a library's copy of a dependency from a build script's.
            arguments = file.with_name(f"{file.stem.removeprefix('lib')}.args").read_text().splitlines()
            for flag, value in itertools.pairwise(arguments):
                if flag == "--extern" and "=" in value:
                    name, path = value.split("=", 1)
                    dependency = metadata_file(path)
                    if externs.setdefault(name, dependency) != dependency:
                        sys.exit(f"error: the workspace uses two copies of {name}: {externs[name]} and {dependency}")
            if is_library:
                externs[message["target"]["name"]] = file
    # A build script's copy is unoptimized, unless the profile names the crate.
    direct = set(externs.values())
    return externs, {id_: max(files, key=lambda copy: (copy[1] in direct, copy))[1] for id_, files in copies.items()}


def working_libraries(*build: str) -> tuple[Externs, dict[str, Path]]:
    """The result of `check_working_tree`. In CI it comes from the Cargo command `build`, which .ci/run has run."""
    if os.environ.get("RUSTC_WORKSPACE_WRAPPER", "").endswith("compile-and-lint"):
        return linted_libraries("cargo", *build, "--locked", "--quiet")
    return check_working_tree()


def search_flags(libraries: Iterable[Path]) -> list[str]:
    """Lets rustc find these libraries and their dependencies. Cargo keeps each in its own build/PACKAGE/HASH/out."""
    folders = {file.parent for file in libraries}
    builds = {folder.parents[2] for folder in folders if folder.match("build/*/*/out")}
    folders |= {file.parent for build in builds for file in build.glob("*/*/out/lib*")}
    return [f"-Ldependency={folder}" for folder in sorted(folders)]


def release_series(id_: str) -> str:
    """A package id without the parts of its version that a compatible update changes."""
    return re.sub(r"@((0\.)*\d+).*", r"@\1", id_)


def check_dropped_dependencies(tree: Path, externs: Externs, checked: dict[str, Path], out: Path) -> Externs:
    """Checks the direct dependencies of `tree` that are incompatible or not in `externs`. Build scripts are not run."""
    graph, direct = resolve(tree)
    out.mkdir(parents=True, exist_ok=True)
    checked = {release_series(id_): file for id_, file in checked.items()}
    search = [f"-Ldependency={out}", *search_flags(checked.values())]

    def check(id_: str) -> Path:
        series = release_series(id_)
        if series not in checked:
            package = graph[id_]
            target = package["targets"][0]
            file = out / f"lib{target['name']}-{package['version']}.rmeta"
            flags = [f"--crate-name={target['name']}", f"--edition={target['edition']}", f"--emit=metadata={file}"]
            flags += [f'--cfg=feature="{feature}"' for feature in package["features"]]
            flags += [f"--extern={dependency['name']}={check(dependency['pkg'])}" for dependency in package["deps"]]
            output("rustc", target["src_path"], "--crate-type=lib", "--cap-lints=allow", *flags, *search)
            checked[series] = file
        return checked[series]

    usable = externs.keys() - INCOMPATIBLE
    return {name: check(id_) for name, id_ in direct.items() if name not in usable and graph[id_]["source"]}


def remove_blanket_impls(file: Path) -> None:
    """Shrinks rustdoc JSON. Most of it lists the dependencies' blanket implementations again for every type."""
    crate = json.loads(file.read_text())
    index = {id_: item for id_, item in crate["index"].items() if not item["inner"].get("impl", {}).get("blanket_impl")}
    for item in index.values():
        for kind, key in [("struct", "impls"), ("enum", "impls"), ("union", "impls"), ("trait", "implementations")]:
            if inner := item["inner"].get(kind):
                inner[key] = [id_ for id_ in inner[key] if str(id_) in index]
    file.write_text(json.dumps(crate | {"index": index}))


def is_internal_import(diagnostic: dict[str, Any], span: dict[str, Any]) -> bool:
    """Whether an error's `span` imports an item that an `internal` module has dropped. rustc checks the rest anyway."""
    is_unresolved = (diagnostic["code"] or {}).get("code") == "E0432"
    # The label may be on the path's last segment.
    parts = [part for part in diagnostic["spans"] if span["byte_start"] <= part["byte_start"] < span["byte_end"]]
    return is_unresolved and any((part["label"] or "").endswith("in `internal`") for part in parts)


@dataclass(frozen=True)
class Compiler:
    """Runs rustc and rustdoc with a set of dependencies, writing to `out`."""

    externs: Externs
    out: Path

    def run(self, tool: str, package: Package, root: Path, *flags: str) -> subprocess.CompletedProcess[str]:
        self.out.mkdir(parents=True, exist_ok=True)
        is_library = root == package.library
        command = [tool, str(root), f"--edition={package.edition}", "--cap-lints=allow", *flags]
        command += [f"--crate-name={package.name}", "--crate-type=lib"] if is_library else ["--test"]
        command += [f'--cfg=feature="{feature}"' for feature in package.default_features]
        # Only the crates that the code names are loaded.
        externs = {name: file for name, file in self.externs.items() if name != package.name or not is_library}
        command += [f"--extern={name}={file}" for name, file in externs.items()]
        command += search_flags(self.externs.values())
        environment = os.environ | {
            "CARGO_MANIFEST_DIR": str(package.folder),
            "CARGO_PKG_VERSION": package.version,
            "CARGO_TARGET_TMPDIR": str(self.out),
        }
        environment |= {f"CARGO_BIN_EXE_{binary}": binary for binary in package.binaries}
        if tool == "rustdoc":
            # JSON output is unstable.
            environment["RUSTC_BOOTSTRAP"] = package.name
        return subprocess.run(command, env=environment, stderr=subprocess.PIPE, text=True, check=False)

    def check(self, package: Package) -> None:
        """Type-checks a library, and makes it the one that later packages depend on."""
        file = self.out / f"lib{package.name}.rmeta"
        result = self.run("rustc", package, package.library, f"--emit=metadata={file}", f"-Cmetadata={self.out.name}")
        if result.returncode != 0:
            sys.exit(f"{result.stderr}error: {package.library} does not compile with the current dependencies")
        self.externs[package.name] = file

    def document(self, package: Package, *options: str) -> Path:
        """Writes a library's rustdoc JSON, including hidden items."""
        file = self.out / "raw" / f"{package.name}.json"
        flags = ["-Zunstable-options", "--output-format=json", "--document-hidden-items", *options]
        flags += [f"--crate-version={package.version}", f"--out-dir={file.parent}"]
        result = self.run("rustdoc", package, package.library, *flags)
        if result.returncode != 0:
            sys.exit(f"{result.stderr}error: rustdoc failed on {package.library}")
        remove_blanket_impls(file)
        return file.replace(self.out / file.name)

    def document_if_changed(self, package: Package, *options: str) -> Path:
        """The rustdoc JSON of a library in the working tree. It is reused until Cargo checks the library again."""
        file = self.out / f"{package.name}.json"
        stamp, library = file.with_suffix(".stamp"), self.externs[package.name]
        source = f"{library} {library.stat().st_mtime_ns}"
        if not (file.exists() and stamp.exists() and stamp.read_text() == source):
            self.document(package, *options)
            stamp.write_text(source)
        return file

    def test_errors(self, package: Package, test: Path, tree: Path) -> dict[str, str]:
        """Type-checks an integration test. Returns each error's message by its location in `tree`."""
        flags = [f"--emit=metadata={self.out / 'test.rmeta'}", "--error-format=json", f"--remap-path-prefix={tree}="]
        result = self.run("rustc", package, test, *flags)
        errors: dict[str, str] = {}
        for line in result.stderr.splitlines():
            diagnostic = json.loads(line) if line.startswith("{") else {}
            if diagnostic.get("level") != "error":
                continue
            for span in diagnostic["spans"]:
                if span["is_primary"] and not is_internal_import(diagnostic, span):
                    while span["expansion"]:
                        span = span["expansion"]["span"]
                    errors.setdefault(f"{span['file_name']}:{span['line_start']}", diagnostic["message"])
        if result.returncode != 0 and not errors and "E0432" not in result.stderr:
            sys.exit(f"{result.stderr}error: rustc failed on {test}")
        return errors
