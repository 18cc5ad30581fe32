#!/usr/bin/env python3
"""Builds the archive, the wheel and, on Linux, the Debian package for this machine, and their checksums.

Needs cargo, and on Linux dpkg-dev and xz. Installs cargo-deb into the target folder if it is not on the PATH.
"""

import argparse
import gzip
import hashlib
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from package_formats import MACOS_MIN, Writer, platform_tag

ROOT = Path(__file__).resolve().parents[1]
TARGET = (ROOT / os.environ.get("CARGO_TARGET_DIR", "target")).resolve()
EXE = ".exe" if sys.platform == "win32" else ""
PROGRAMS = ("coel", "coel-testnet")
# The manual keeps its paths, so that its relative links resolve.
MANUAL = "*.md LICENSE-* docs/**/* model/fixture/README.md model/weights/LICENSE-ggml testnet/scenarios/**/*"


def run(*command: str | Path) -> str:
    return subprocess.check_output(command, cwd=ROOT, encoding="utf-8").strip()


def digest(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()


def third_party_licenses() -> Iterator[bytes]:
    """The license and notice files of every crate that is linked in. A text that several crates share appears once."""
    selection = ["--locked", "-p", "coel-testnet", "--edges", "normal,no-proc-macro"]
    tree = run("cargo", "tree", *selection, "--color", "never", "--prefix", "none", "--format", "{p} {l}")
    registry = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"), "registry/src")
    seen: dict[bytes, str] = {}
    yield b"coel is built with the following Rust crates. Their sources are available at https://crates.io.\n"
    for crate in sorted({line.removesuffix(" (*)") for line in tree.splitlines() if not line.startswith("coel-")}):
        name, version, *terms = crate.split()
        yield f"\n==== {name} {version} ({' '.join(terms)})\n".encode()
        sources = next(registry.glob(f"*/{name}-{version[1:]}"), None)
        if sources is None:
            sys.exit(f"the sources of {name} {version} are not in Cargo's cache")
        for file in sorted(file for depth in ("*", "*/*", "*/*/*") for file in sources.glob(depth)):
            if re.match("(?i)licen[cs]e|copying|copyright|notice", file.name) and file.suffix != ".rs" and file.is_file():
                path, text = file.relative_to(sources).as_posix(), file.read_bytes()
                if text in seen:
                    yield f"---- {path}: identical to {seen[text]}\n".encode()
                else:
                    seen[text] = f"{path} of {name} {version}"
                    yield f"---- {path}\n".encode() + text + b"\n"


def build(profile: str) -> None:
    if sys.platform == "darwin":
        os.environ["MACOSX_DEPLOYMENT_TARGET"] = MACOS_MIN
    # Otherwise users would need the Visual C++ redistributable.
    static = 'target.x86_64-pc-windows-msvc.rustflags=["-Ctarget-feature=+crt-static"]'
    run("cargo", "build", "--locked", "--profile", profile, "--config", static, "-p", "coel-node", "-p", "coel-testnet")


def stage_files(built: Path) -> Path:
    """Fills the folder that all packages are made from. The Debian package's metadata in node/Cargo.toml names it."""
    stage = built / "package"
    shutil.rmtree(stage, ignore_errors=True)
    (stage / "bin").mkdir(parents=True)
    for program in PROGRAMS:
        shutil.copy(built / f"{program}{EXE}", stage / "bin")
    run(built / f"coel-testnet{EXE}", "__manuals", stage / "share")
    for page in list(stage.glob("share/man/man1/*.1")):
        page.with_suffix(".1.gz").write_bytes(gzip.compress(page.read_bytes(), mtime=0))
        page.unlink()
    docs = stage / "share/doc/coel"
    for file in (file for pattern in MANUAL.split() for file in ROOT.glob(pattern) if file.is_file()):
        copy = docs / file.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, copy)
    (docs / "THIRD-PARTY-LICENSES").write_bytes(b"".join(third_party_licenses()))
    return stage


def debian_package(profile: str, out: Path, fast: bool) -> Path:
    os.environ["PATH"] += f":{TARGET}/ci-tools/bin"
    if not shutil.which("cargo-deb"):
        # Unoptimized, because it takes longer to compile than to run.
        unoptimized = ["--debug", "--config", "profile.dev.debug=0"]
        run("cargo", "install", "--quiet", "--locked", "cargo-deb@3.8.0", *unoptimized, "--root", TARGET / "ci-tools")
    # The built-in compressors of an unoptimized cargo-deb are far too slow.
    compression = ["--compress-system", *(["--fast", "--compress-type", "gz"] if fast else [])]
    selection = ["--package", "coel-node", "--profile", profile, "--locked", "--no-build", "--no-strip"]
    return Path(run("cargo-deb", *selection, "--output", f"{out}/", *compression))


def commit_time() -> str:
    try:
        return run("git", "log", "-1", "--format=%ct")
    except (OSError, subprocess.CalledProcessError):
        return str(int(time.time()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--profile", default="dist", help="Cargo profile [default: dist]")
    parser.add_argument("--out", type=Path, default=TARGET / "packages", help="[default: packages in the target folder]")
    parser.add_argument("--no-build", action="store_true", help="package the binaries that are already built")
    parser.add_argument("--fast", action="store_true", help="compress quickly instead of well")
    options = parser.parse_args()
    os.umask(0o022)
    out = options.out.resolve()
    out.mkdir(parents=True, exist_ok=True)
    if not options.no_build:
        build(options.profile)

    stage = stage_files(TARGET / options.profile)
    coel = stage / f"bin/coel{EXE}"
    version, host = run(coel, "--version").split()[1], run("rustc", "--print", "host-tuple")
    writer = Writer(out, int(os.environ.setdefault("SOURCE_DATE_EPOCH", commit_time())), 1 if options.fast else 9)
    packages = [
        (writer.zip if EXE else writer.tar)(stage, f"coel-{version}-{host}"),
        writer.wheel(coel, stage / "share/doc/coel", version, platform_tag(host, coel)),
    ]
    if sys.platform == "linux":
        packages.append(debian_package(options.profile, out, options.fast))
    sums = "".join(f"{digest(package)}  {package.name}\n" for package in packages)
    (out / "SHA256SUMS").write_bytes(sums.encode())
    print(f"Packages in {out}:\n{sums}", end="")


if __name__ == "__main__":
    main()
