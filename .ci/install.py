#!/usr/bin/env python3
"""Installs each package into a temporary folder and runs it. On Linux, the checkout and the target folder are hidden."""

import argparse
import functools
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from package import EXE, PROGRAMS, ROOT, TARGET, digest, run


def require(condition: object, failure: str) -> None:
    if not condition:
        sys.exit(failure)


@functools.cache
def hiding() -> list[str | Path]:
    """What to put before a command to hide the sources from it."""
    script = '[ ! -d "$1" ] || mount -t tmpfs none "$1"; mount -t tmpfs none "$2"; shift 2; exec "$@"'
    prefix: list[str | Path] = ["unshare", "--map-root-user", "--mount", "sh", "-ec", script, "-", TARGET, ROOT]
    if shutil.which("unshare") and subprocess.call([*prefix, "true"]) == 0:
        return prefix
    print("no mount namespaces here: the checkout stays visible", file=sys.stderr)
    return []


def as_new_user(home: Path, *command: str | Path) -> str:
    print("+", *command, flush=True)
    environment = {name: str(home) for name in ("HOME", "USERPROFILE", "APPDATA", "LOCALAPPDATA")}
    environment |= {name: os.environ[name] for name in ("SYSTEMROOT", "TEMP") if name in os.environ}
    environment["PATH"] = os.defpath
    return subprocess.check_output([*hiding(), *command], cwd=home, env=environment, encoding="utf-8").strip()


def check_reply(home: Path, coel: Path, model: str) -> None:
    question = "What is the capital of France?"
    reply = as_new_user(home, coel, "generate", "--model", model, "--chat", "--temperature", "0", question)
    require("Paris" in reply, f"wrong reply: {reply}")


def check_prefix(work: Path, prefix: Path, zsh_folder: str) -> str:
    """Runs the main job from an installation, and returns the folder of the bundled model."""
    files = [f"doc/coel/{name}" for name in ("README.md", "LICENSE-APACHE", "LICENSE-MIT", "THIRD-PARTY-LICENSES")]
    for program in PROGRAMS:
        files += [f"man/man1/{program}.1.gz", f"bash-completion/completions/{program}"]
        files += [f"zsh/{zsh_folder}/_{program}", f"fish/vendor_completions.d/{program}.fish"]
    for file in files:
        require((prefix / "share" / file).stat().st_size, f"empty: share/{file}")
    home, testnet = Path(tempfile.mkdtemp(dir=work)), prefix / f"bin/coel-testnet{EXE}"
    print(as_new_user(home, testnet, "--once"))
    model = as_new_user(home, testnet, "model")
    check_reply(home, prefix / f"bin/coel{EXE}", model)
    return model


def check_debian(work: Path, package: Path) -> None:
    run("dpkg-deb", "--extract", package, work / "deb")
    prefix = work / "deb/usr"
    check_prefix(work, prefix, "vendor-completions")
    unit = (prefix / "lib/systemd/system/coel.service").read_text()
    (work / "coel.service").write_text(unit.replace("=/usr/bin/", f"={prefix}/bin/"))
    if shutil.which("systemd-analyze"):
        run("systemd-analyze", "verify", "--man=no", work / "coel.service")


def check_wheel(work: Path, wheel: Path, model: str) -> None:
    """Installs into a new virtual environment, which is never activated."""
    run(sys.executable, "-m", "venv", work / "venv")
    scripts = work / "venv" / ("Scripts" if EXE else "bin")
    install: list[str | Path] = [scripts / f"python{EXE}", "-m", "pip", "install", "--disable-pip-version-check"]
    run(*install, "--no-index", wheel)
    check_reply(Path(tempfile.mkdtemp(dir=work)), scripts / f"coel{EXE}", model)
    run(*install, f"{wheel}[cuda]")
    if (sys.platform, platform.machine()) == ("linux", "x86_64"):
        check_cuda_extra(work, scripts / "coel")


def check_cuda_extra(work: Path, coel: Path) -> None:
    """With the oldest driver and no toolkit, coel gets machine code. The mock driver cannot run it, so that is all."""
    cache = work / "cuda-cache"
    mock = ["MOCK_CUDA_DRIVER=12.0", "MOCK_NVRTC=none", "MOCK_CUDA_HEADERS=0", f"MOCK_CUDA_CACHE={cache}"]
    generate = ["generate", "--model", "model/fixture", "--device", "cuda:0", "Hello"]
    command: list[str | Path] = [ROOT / "tests/cuda/with-mock", *mock, coel, *generate]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    # The cache holds bytes as CBOR integers, so this is the signature of an ELF file.
    compiled = (b"\x18\x7f\x18E\x18L\x18F" in file.read_bytes() for file in cache.glob("**/ptx/*.cbor"))
    require(any(compiled), f"the cuda extra compiled no kernel: {ended.stderr}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", nargs="?", type=Path, help="output of package.py [default: package `release` first]")
    folder = parser.parse_args().folder
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary)
        if folder is None:
            folder = work / "packages"
            run(sys.executable, ROOT / ".ci/package.py", "--profile", "release", "--fast", "--out", folder)
        packages = {}
        for checksum, name in map(str.split, (folder / "SHA256SUMS").read_text().splitlines()):
            require(digest(folder / name) == checksum, f"wrong checksum: {name}")
            packages[Path(name).suffix] = (folder / name).resolve()
        shutil.unpack_archive(packages[".zip" if EXE else ".gz"], work / "archive")
        [prefix] = (work / "archive").iterdir()
        model = check_prefix(work, prefix, "site-functions")
        if sys.platform == "linux":
            check_debian(work, packages[".deb"])
        check_wheel(work, packages[".whl"], model)
    print("all packages work")


if __name__ == "__main__":
    main()
