"""Compiles the kernels that the mock recorded with NVIDIA's NVRTC, and checks their instructions.

Usage: compile_kernels.py SOURCES DONE. Run it with a Python that has NVIDIA's wheels. DONE is a folder that remembers
what has compiled before.
"""

import ctypes
import hashlib
import os
import re
import sys
import sysconfig
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

ARCHITECTURES = ["sm_75", "sm_89", "sm_90"]
KERNELS = Path(__file__).resolve().parents[2] / "model/gpu/src"
NVIDIA = Path(sysconfig.get_path("purelib")) / "nvidia"
WIDE_LOAD = "ld.global.nc.v4.u32"
MMA = "mma.sync.aligned.m16n8k32.row.col.s32"
# What the PTX of each kernel must contain.
INSTRUCTIONS = {
    "sliced": [WIDE_LOAD],
    "packed": [WIDE_LOAD, "dp4a.s32.s32", "shfl.sync.bfly.b32"],
    "mma": [WIDE_LOAD, f"{MMA}.u8.s8.s32"],
    "packed_mma": [WIDE_LOAD, f"{MMA}.s8.s8.s32"],
    "tiled": ["ld.shared", "fma.rn.f32"],
}
# Tests also generate variants of these kernels that emulate an instruction. Their source lacks this text.
NATIVE = {"packed": "__shfl_xor_sync", "mma": "mma.sync", "packed_mma": "mma.sync"}


def native_kernel(source: Path) -> str | None:
    """The kernel's name, unless this is a variant for tests."""
    kernel = source.name.split(".")[0]
    return kernel if NATIVE.get(kernel, "") in source.read_text() else None


def instruction_error(source: Path, ptx: str) -> str | None:
    if (kernel := native_kernel(source)) not in INSTRUCTIONS:
        return None
    if missing := [instruction for instruction in INSTRUCTIONS[kernel] if instruction not in ptx]:
        return f"its PTX lacks {', '.join(missing)}"
    return "it keeps an array in local memory" if "ld.local" in ptx else None


def compile_error(source: Path, architecture: str) -> str | None:
    """Compiles to machine code with CubeCL's options, and returns what is wrong."""
    nvrtc = ctypes.CDLL(str(NVIDIA / "cuda_nvrtc/lib/libnvrtc.so.12"))
    target = architecture + "a" * (architecture == "sm_90")
    includes = [f"--include-path={NVIDIA}/{wheel}/include" for wheel in ("cuda_runtime", "cuda_nvcc")]
    options = [option.encode() for option in (f"--gpu-architecture={target}", *includes, "-lineinfo")]
    program, size = ctypes.c_void_p(), ctypes.c_size_t()
    assert nvrtc.nvrtcCreateProgram(ctypes.byref(program), source.read_bytes(), None, 0, None, None) == 0
    try:
        if nvrtc.nvrtcCompileProgram(program, len(options), (ctypes.c_char_p * len(options))(*options)):
            nvrtc.nvrtcGetProgramLogSize(program, ctypes.byref(size))
            log = ctypes.create_string_buffer(size.value)
            nvrtc.nvrtcGetProgramLog(program, log)
            return log.value.decode()
        nvrtc.nvrtcGetCUBINSize(program, ctypes.byref(size))
        if not size.value:
            return "no machine code"
        nvrtc.nvrtcGetPTXSize(program, ctypes.byref(size))
        ptx = ctypes.create_string_buffer(size.value)
        nvrtc.nvrtcGetPTX(program, ptx)
        return instruction_error(source, ptx.value.decode()) if architecture in ARCHITECTURES else None
    finally:
        nvrtc.nvrtcDestroyProgram(ctypes.byref(program))


def declared_kernels() -> set[str]:
    text = "".join(file.read_text() for file in KERNELS.rglob("*.rs"))
    return set(re.findall(r"#\[cube\(launch.*?\bfn (\w+)", text, re.DOTALL))


def main() -> None:
    folder, done = map(Path, sys.argv[1:])
    # Results of other checks do not count.
    done /= hashlib.sha256(Path(__file__).read_bytes()).hexdigest()[:16]
    # A file is NAME.FINGERPRINT.ARCHITECTURE.cu. Sources that differ only in their block size share a fingerprint.
    sources = {file.name.rsplit(".", 2)[0]: file for file in sorted(folder.glob("*.cu"))}
    declared = declared_kernels()
    missing = (declared | INSTRUCTIONS.keys()) - set(map(native_kernel, sources.values()))
    missing |= {architecture for architecture in ARCHITECTURES if not any(folder.glob(f"*.{architecture}.cu"))}
    if not any(folder.glob("packed.*.sm_60.cu")):
        missing.add("packed on sm_60")
    tensor_cores = {name for name, file in sources.items() if "mma.sync" in file.read_text()}
    if missing or not declared:
        sys.exit(f"no CUDA source was generated for: {', '.join(sorted(missing))}")

    # CubeCL numbers these variables with one counter per process, and resets it for each kernel. Two GPUs that generate
    # kernels at the same time could therefore get duplicate names.
    if racy := sorted(name for name, file in sources.items() if "_tmp_" in file.read_text()):
        sys.exit(f"these kernels use CubeCL's temporaries, which is not safe with several GPUs: {', '.join(racy)}")

    # Turing lacks the instruction, so CubeCL does not offer it there.
    jobs = [(name, arch) for name in sources for arch in ARCHITECTURES if arch != "sm_75" or name not in tensor_cores]
    # Cards before sm_61 take a loop in place of dp4a.
    jobs += [(name, "sm_60") for name, file in sources.items() if file.name.endswith(".sm_60.cu")]
    new = [(name, arch) for name, arch in jobs if not (done / f"{name}.{arch}").exists()]
    done.mkdir(parents=True, exist_ok=True)
    failures = 0
    with ProcessPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        errors = pool.map(compile_error, [sources[name] for name, _ in new], [arch for _, arch in new])
        for (name, arch), error in zip(new, errors, strict=True):
            if error is None:
                (done / f"{name}.{arch}").touch()
            else:
                failures += 1
                print(f"{sources[name]} fails for {arch}:\n{error}")
    print(f"{len(sources)} kernels, {len(jobs)} compilations ({len(jobs) - len(new)} cached), {failures} failed")
    sys.exit(failures > 0)


if __name__ == "__main__":
    main()
