"""Compiles the kernels that the mock recorded with NVIDIA's NVRTC, and checks their instructions and spills.

Usage: compile_kernels.py SOURCES DONE [--partial]. DONE is a folder that receives NVIDIA's wheels, and remembers what
has compiled before. The registers and spills of every compilation go to SOURCES/registers.tsv.
"""

import argparse
import ctypes
import functools
import hashlib
import json
import os
import re
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple

# The mock must have generated kernels for each of these.
GENERATED = ["sm_75", "sm_89", "sm_90"]
# By version of NVRTC: the architectures to compile for. The versions are the oldest that coel accepts, that of driver
# 535, that of the `cuda` extra, and the newest.
ARCHITECTURES = {
    "12.0": ["sm_86"],
    "12.2": ["sm_86"],
    "12.9": ["sm_75", "sm_86", "sm_89", "sm_90", "sm_120"],
    "13.5": ["sm_86", "sm_120"],
}
# The wheels with a toolkit's headers under crt/. The other versions compile as after coel's advice, without them.
TOOLKIT_WHEELS = {"12.0": "nvcc", "13.5": "crt"}
KERNELS = Path(__file__).resolve().parents[2] / "model/gpu/src"
TRIAL = KERNELS / "cuda/trial.cu"
# Only wgpu launches these. CUDA reports aborted work itself, and uploads without a kernel.
WGPU_ONLY = {"count_submission", "copy"}
# A load or an asynchronous copy of 16 bytes.
WIDE_LOAD = r"ld.global(.nc)?.v4.u32|cp.async.cg"
MMA = "mma.sync.aligned.m16n8k32.row.col.s32"
# Patterns that the PTX of each kernel must contain.
INSTRUCTIONS = {
    "sliced": [WIDE_LOAD],
    "packed": [WIDE_LOAD, "dp4a.s32.s32"],
    "gate_up": [WIDE_LOAD, "dp4a.s32.s32"],
    "mma": [WIDE_LOAD, f"{MMA}.u8.s8.s32"],
    "packed_mma": [WIDE_LOAD, f"{MMA}.s8.s8.s32"],
    "run_mma": ["mma.sync.aligned.m16n8k16.row.col.f32.f16.f16.f32"],
    "run_split": [r"ld.global(.nc)?.v4.u32", "mma.sync.aligned.m16n8k16.row.col.f32.f16.f16.f32"],
    "wide_mma": [WIDE_LOAD, f"{MMA}.s8.s8.s32"],
    "tiled": ["ld.shared", "fma.rn.f32"],
}
# Tests also generate variants of these kernels that emulate an instruction. Their source lacks this text.
NATIVE = {"mma": "mma.sync", "packed_mma": "mma.sync"}


class Job(NamedTuple):
    source: Path
    nvrtc: str
    architecture: str

    @property
    def name(self) -> str:
        return f"{self.source.name.rsplit('.', 2)[0]}.{self.architecture}.nvrtc{self.nvrtc}"


class Usage(NamedTuple):
    """The resources of a thread. Its stack holds spilled registers, and arrays that never were in registers."""

    registers: int
    stack_bytes: int
    spill_bytes: int


def parse_usage(log: str) -> Usage | str:
    patterns = (r"Used (\d+) registers", r"(\d+) bytes stack frame", r"(\d+) bytes spill stores")
    found = [re.findall(pattern, log) for pattern in patterns]
    return Usage(*(max(map(int, each)) for each in found)) if all(found) else f"ptxas reported no usage:\n{log}"


def native_kernel(source: Path) -> str | None:
    """The kernel's name, unless this is a variant for tests."""
    kernel = source.name.split(".")[0]
    return kernel if NATIVE.get(kernel, "") in source.read_text() else None


def instruction_error(source: Path, ptx: str) -> str | None:
    if (kernel := native_kernel(source)) not in INSTRUCTIONS:
        return None
    # NVRTC 13 leaves loads untyped.
    ptx = ptx.replace(".v4.b32", ".v4.u32")
    if missing := [instruction for instruction in INSTRUCTIONS[kernel] if not re.search(instruction, ptx)]:
        return f"its PTX lacks {', '.join(missing)}"
    return "it keeps an array in local memory" if "ld.local" in ptx else None


def install(version: str, folder: Path) -> None:
    """Installs the wheels of an NVRTC into a new `folder`."""
    suffix = "-cu12" if version.startswith("12.") else ""
    wheels = filter(None, ["nvrtc", "runtime", TOOLKIT_WHEELS.get(version)])
    draft = folder.with_name(f"{folder.name}-draft")
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--upgrade", "--no-deps"]
    subprocess.run([*pip, "--target", draft, *(f"nvidia-cuda-{it}{suffix}=={version}.*" for it in wheels)], check=True)
    if version not in TOOLKIT_WHEELS:
        # coel replaces this header, which needs those under crt/.
        next(draft.glob("nvidia/*/include/mma.h")).write_text("")
    draft.rename(folder)


def constructs(source: Path) -> set[str]:
    """The headers, inline PTX instructions and warp functions of a source."""
    text = source.read_text()
    statements = re.findall(r'\basm(?: volatile)?\(\s*"([^"]*)"', text)
    instructions = re.findall(r"(?:^|[;{])\s*([a-z]\w*(?:\.[\w:]+)+)", ";".join(statements))
    return {*instructions, *re.findall(r"#include <\S+>|\b__\w+_sync\b|\b__cvta_\w+", text)}


def compile_kernel(wheels: Path, job: Job) -> Usage | str:
    """Compiles to machine code with coel's options, and returns ptxas's report or an error."""
    nvidia = wheels / job.nvrtc / "nvidia"
    ctypes.CDLL(str(next(nvidia.glob("*/lib/libnvrtc-builtins.so.*"))))
    nvrtc = ctypes.CDLL(str(next(nvidia.glob("*/lib/libnvrtc.so.*"))))
    target = job.architecture + "a" * (int(job.architecture.removeprefix("sm_")) >= 90)
    includes = [f"--include-path={folder}" for folder in sorted(nvidia.glob("*/include"))]
    flags = [f"--gpu-architecture={target}", *includes, "--fmad=false", "--ptxas-options=-v"]
    # From 12.9 on NVRTC has a cache, whose results would have no report.
    flags += ["--no-cache"] * (tuple(map(int, job.nvrtc.split("."))) >= (12, 9))
    options = (ctypes.c_char_p * len(flags))(*(flag.encode() for flag in flags))
    program = ctypes.c_void_p()

    def output(kind: str) -> bytes:
        size = ctypes.c_size_t()
        nvrtc[f"nvrtcGet{kind}Size"](program, ctypes.byref(size))
        buffer = ctypes.create_string_buffer(size.value)
        nvrtc[f"nvrtcGet{kind}"](program, buffer)
        return buffer.value

    assert nvrtc.nvrtcCreateProgram(ctypes.byref(program), job.source.read_bytes(), None, 0, None, None) == 0
    try:
        if nvrtc.nvrtcCompileProgram(program, len(options), options):
            return output("ProgramLog").decode()
        if not output("CUBIN"):
            return "no machine code"
        if job.architecture != "sm_60" and (error := instruction_error(job.source, output("PTX").decode())):
            return error
        return parse_usage(output("ProgramLog").decode())
    finally:
        nvrtc.nvrtcDestroyProgram(ctypes.byref(program))


def declared_kernels() -> set[str]:
    text = "".join(file.read_text() for file in KERNELS.rglob("*.rs"))
    return set(re.findall(r"#\[cube\(launch.*?\bfn (\w+)", text, re.DOTALL)) - WGPU_ONLY


def report(usages: dict[Job, Usage], table: Path) -> int:
    """Writes all `usages` to `table`, prints those of coel's kernels, and returns how many of these spill."""
    rows = [("kernel", *Usage._fields), *((job.name, *usage) for job, usage in usages.items())]
    table.write_text("".join("\t".join(map(str, row)) + "\n" for row in rows))
    kernels = {job: native_kernel(job.source) for job in usages}
    spilling = 0
    for kernel in sorted(declared_kernels().intersection(kernels.values())):
        own = {job: usage for job, usage in usages.items() if kernels[job] == kernel}
        registers = [usage.registers for usage in own.values()]
        print(f"{kernel:20} {min(registers):3} to {max(registers):3} registers")
        for job, usage in own.items():
            if usage.stack_bytes or usage.spill_bytes:
                spilling += 1
                print(f"    {job.name} spills: {usage}")
    return spilling


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sources", type=Path)
    parser.add_argument("done", type=Path)
    parser.add_argument("--partial", action="store_true", help="accept a folder that lacks some kernels")
    arguments = parser.parse_args()
    folder, done = arguments.sources, arguments.done
    wheels = done / "wheels"
    for version in ARCHITECTURES:
        if not (wheels / version).exists():
            install(version, wheels / version)
    # Results of other checks do not count.
    done /= hashlib.sha256(Path(__file__).read_bytes() + TRIAL.read_bytes()).hexdigest()[:16]
    # A file is NAME.FINGERPRINT.ARCHITECTURE.cu. Sources that differ only in their block size share a fingerprint.
    sources = {file.name.rsplit(".", 2)[0]: file for file in sorted(folder.glob("*.cu"))}
    declared = declared_kernels()
    missing = (declared | INSTRUCTIONS.keys()) - set(map(native_kernel, sources.values()))
    missing |= {architecture for architecture in GENERATED if not any(folder.glob(f"*.{architecture}.cu"))}
    if not any(folder.glob("packed.*.sm_60.cu")):
        missing.add("packed on sm_60")
    tensor_cores = {name for name, file in sources.items() if "mma.sync" in file.read_text()}
    if (missing and not arguments.partial) or not declared or not sources:
        sys.exit(f"no CUDA source was generated for: {', '.join(sorted(missing))}")

    # CubeCL numbers these variables with one counter per process, and resets it for each kernel. Two GPUs that generate
    # kernels at the same time could therefore get duplicate names.
    if racy := sorted(name for name, file in sources.items() if "_tmp_" in file.read_text()):
        sys.exit(f"these kernels use CubeCL's temporaries, which is not safe with several GPUs: {', '.join(racy)}")

    # coel accepts an NVRTC that compiles the trial. Without `mma.h`, it computes without tensor cores.
    needed = {each for file in sources.values() if native_kernel(file) in declared for each in constructs(file)}
    if untried := needed - constructs(TRIAL) - {"#include <mma.h>"}:
        sys.exit(f"{TRIAL} lacks what coel's kernels use: {', '.join(sorted(untried))}")

    early = {name for name, file in sources.items() if "griddepcontrol" in file.read_text()}
    tuned = {name.split(".")[0] for name in early}
    targets = [(nvrtc, architecture) for nvrtc, each in ARCHITECTURES.items() for architecture in each]
    jobs = [
        Job(file, nvrtc, architecture)
        for name, file in sources.items()
        for nvrtc, architecture in targets
        # Turing lacks the instruction, so CubeCL does not offer it there.
        if architecture != "sm_75" or name not in tensor_cores
        # Kernels that start early are generated only for sm_90 and newer, where they replace the others.
        if file.name.split(".")[0] not in tuned or (name in early) == (int(architecture[3:]) >= 90)
    ]
    # Cards before sm_61 take a loop in place of dp4a.
    jobs += [Job(file, "12.9", "sm_60") for file in sorted(folder.glob("*.sm_60.cu"))]
    jobs += [Job(TRIAL, *target) for target in [*targets, ("12.0", "sm_50"), ("12.9", "sm_50"), ("12.9", "sm_61")]]
    new = [job for job in jobs if not (done / job.name).exists()]
    done.mkdir(parents=True, exist_ok=True)
    with ProcessPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        for job, result in zip(new, pool.map(functools.partial(compile_kernel, wheels), new), strict=True):
            if isinstance(result, Usage):
                (done / job.name).write_text(json.dumps(result))
            else:
                print(f"{job.source} fails for {job.architecture} with NVRTC {job.nvrtc}:\n{result}")
    usages = {job: Usage(*json.loads((done / job.name).read_text())) for job in jobs if (done / job.name).exists()}
    failures = len(jobs) - len(usages)
    spilling = report(usages, folder / "registers.tsv")
    cached = len(jobs) - len(new)
    print(f"{len(sources)} kernels, {len(jobs)} compilations ({cached} cached), {failures} failed, {spilling} spill")
    sys.exit(failures + spilling > 0)


if __name__ == "__main__":
    main()
