"""Writes archives and wheels. The same files and timestamp give the same bytes."""

import base64
import gzip
import hashlib
import re
import stat
import subprocess
import tarfile
import time
import zipfile
from dataclasses import dataclass
from pathlib import Path

MACOS_MIN = "11.0"
# CUDA 12 supports more cards and drivers than 13. Any of its releases serves every driver from 525 on.
METADATA = """\
Metadata-Version: 2.4
Name: coel
Version: {version}
Summary: Mixture-of-Experts language models, served by the machines you already have
License-Expression: MIT OR Apache-2.0
Provides-Extra: cuda
Requires-Dist: nvidia-cuda-nvrtc-cu12>=12,<13; sys_platform != "darwin" and extra == "cuda"
Requires-Dist: nvidia-cuda-runtime-cu12>=12,<13; sys_platform != "darwin" and extra == "cuda"
Description-Content-Type: text/markdown
"""
WHEEL = "Wheel-Version: 1.0\nGenerator: coel\nRoot-Is-Purelib: false\nTag: py3-none-{platform}\n"
LICENSES = ("LICENSE-APACHE", "LICENSE-MIT", "THIRD-PARTY-LICENSES", "model/weights/LICENSE-ggml")


def platform_tag(host: str, program: Path) -> str:
    """The oldest platform that runs `program`, which was built for the Rust target `host`."""
    machine = host.split("-")[0]
    if "windows" in host:
        return "win_" + {"x86_64": "amd64", "aarch64": "arm64"}[machine]
    if "darwin" in host:
        return f"macosx_{MACOS_MIN.replace('.', '_')}_{machine.replace('aarch64', 'arm64')}"
    needed = re.findall(r"GLIBC_2\.(\d+)", subprocess.check_output(["objdump", "-p", program], text=True))
    return f"manylinux_2_{max(map(int, needed))}_{machine}"


def mode(name: str) -> int:
    return 0o755 if Path(name).parent.name in ("bin", "scripts") else 0o644


@dataclass
class Writer:
    out: Path
    timestamp: int
    compression_level: int

    def tar(self, stage: Path, name: str) -> Path:
        def normalize(entry: tarfile.TarInfo) -> tarfile.TarInfo:
            entry.uid, entry.gid, entry.uname, entry.gname, entry.mtime = 0, 0, "", "", self.timestamp
            entry.mode = 0o755 if entry.isdir() else mode(entry.name)
            return entry

        path = self.out / f"{name}.tar.gz"
        with (
            gzip.GzipFile(path, "wb", self.compression_level, mtime=0) as compressed,
            tarfile.open(fileobj=compressed, mode="w") as archive,
        ):
            archive.add(stage, name, filter=normalize)
        return path

    def zip(self, stage: Path, name: str) -> Path:
        files = (file for file in sorted(stage.rglob("*")) if file.is_file())
        contents = {f"{name}/{file.relative_to(stage).as_posix()}": file.read_bytes() for file in files}
        return self._zip(f"{name}.zip", contents)

    def wheel(self, program: Path, docs: Path, version: str, platform: str) -> Path:
        """A wheel without Python code, which installs `program` as a script."""
        # Cargo's 1.0.0-rc.1 is Python's 1.0.0rc1.
        version = re.sub(r"-(?:(a)lpha|(b)eta|(rc))\.?", r"\1\2\3", version)
        info = f"coel-{version}.dist-info"
        metadata = METADATA.format(version=version) + "".join(f"License-File: {name}\n" for name in LICENSES)
        contents = {
            f"coel-{version}.data/scripts/{program.name}": program.read_bytes(),
            **{f"{info}/licenses/{name}": (docs / name).read_bytes() for name in LICENSES},
            f"{info}/METADATA": f"{metadata}\n".encode() + (docs / "README.md").read_bytes(),
            f"{info}/WHEEL": WHEEL.format(platform=platform).encode(),
        }
        record = ""
        for name, data in contents.items():
            digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).decode().rstrip("=")
            record += f"{name},sha256={digest},{len(data)}\n"
        contents[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()
        return self._zip(f"coel-{version}-py3-none-{platform}.whl", contents)

    def _zip(self, file: str, contents: dict[str, bytes]) -> Path:
        with zipfile.ZipFile(self.out / file, "w") as archive:
            for name, data in contents.items():
                # The format has no earlier dates.
                entry = zipfile.ZipInfo(name, max(time.gmtime(self.timestamp)[:6], (1980, 1, 1, 0, 0, 0)))
                entry.external_attr = (stat.S_IFREG | mode(name)) << 16
                archive.writestr(entry, data, zipfile.ZIP_DEFLATED, self.compression_level)
        return self.out / file
