"""Counts the instructions in the loops of kernels, in the machine code that NVRTC makes for `sm_86`.

Usage: instructions.py SOURCE... Run it with a Python that has NVIDIA's wheels of NVRTC 12, the runtime and nvdisasm.
For a file that the mock recorded, it prints every loop. For a folder of them, it checks the specialized matmuls and
attention on tensor cores.

The count of a loop is the longest path through one iteration, on which a nested loop runs once. Predicated
instructions count too. It is therefore an upper bound for a loop without nested ones.
"""

import argparse
import ctypes
import re
import subprocess
import sys
import sysconfig
import tempfile
from collections import Counter
from pathlib import Path
from typing import NamedTuple

NVIDIA = Path(sysconfig.get_path("purelib")) / "nvidia"
# The most instructions of a specialized kernel: for `packed` per 32 weights, and for `wide_mma` per `mma`.
LIMITS = {("packed", "Q4_K"): 100, ("wide_mma", "Q4_K"): 32}
# The `dp4a` of 32 weights and one row.
GROUP_DOTS = 8
THREAD_GROUPS_MAX = 8
# The `mma` of a warp for one span of the largest tile. Q6_K takes twice as many.
SPAN_MMAS = 128
# The most instructions of prefill attention on tensor cores, as a share of the portable kernel's.
ATTENTION_LIMIT = 0.1
# A block of `run_mma` has two threads for each query, and takes a run of keys in steps.
QUERY_THREADS = 2
RUN_KEYS = 256
RUN_STEPS = 8


class Instruction(NamedTuple):
    opcode: str
    # The indices of the instructions that may run next.
    successors: list[int]


class Loop(NamedTuple):
    first: int
    last: int
    opcodes: Counter[str]

    def contains(self, other: "Loop") -> bool:
        return self != other and self.first <= other.first and other.last <= self.last


def machine_code(source: Path) -> bytes:
    """Compiles with coel's options."""
    libraries = NVIDIA / "cuda_nvrtc/lib"
    ctypes.CDLL(str(next(libraries.glob("libnvrtc-builtins.so.*"))))
    nvrtc = ctypes.CDLL(str(libraries / "libnvrtc.so.12"))
    includes = [f"--include-path={NVIDIA}/{wheel}/include" for wheel in ("cuda_runtime", "cuda_nvcc")]
    flags = ["--gpu-architecture=sm_86", *includes, "--fmad=false"]
    options = (ctypes.c_char_p * len(flags))(*(flag.encode() for flag in flags))
    program = ctypes.c_void_p()
    nvrtc.nvrtcCreateProgram(ctypes.byref(program), source.read_bytes(), None, 0, None, None)
    has_failed = nvrtc.nvrtcCompileProgram(program, len(options), options)
    kind = "ProgramLog" if has_failed else "CUBIN"
    size = ctypes.c_size_t()
    nvrtc[f"nvrtcGet{kind}Size"](program, ctypes.byref(size))
    output = ctypes.create_string_buffer(size.value)
    nvrtc[f"nvrtcGet{kind}"](program, output)
    nvrtc.nvrtcDestroyProgram(ctypes.byref(program))
    if has_failed:
        sys.exit(f"{source} does not compile:\n{output.value.decode()}")
    return output.raw


def disassemble(source: Path) -> str:
    with tempfile.NamedTemporaryFile(suffix=".cubin") as file:
        file.write(machine_code(source))
        file.flush()
        command = [str(NVIDIA / "cu13/bin/nvdisasm"), "--print-code", file.name]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def parse(listing: str) -> list[Instruction]:
    labels: dict[str, int] = {}
    lines: list[re.Match[str]] = []
    for line in listing.splitlines():
        if label := re.match(r"(\.L\w+):", line):
            labels[label[1]] = len(lines)
        elif found := re.match(r"\s+/\*\w+\*/\s+(?P<predicate>@\S+ )?\s*(?P<opcode>[A-Z]\w+)(?P<rest>.*)", line):
            lines.append(found)
    code = []
    for index, found in enumerate(lines):
        # A call of a local label is a far jump. Other calls are of rare paths, such as those of a division.
        is_jump = found["opcode"] in ("BRA", "BRX") or (found["opcode"] == "CALL" and "(.L" in found["rest"])
        successors = [labels[label] for label in re.findall(r"\.L\w+", found["rest"])] if is_jump else []
        is_conditional = found["predicate"] or (found["opcode"] == "BRA" and "," in found["rest"])
        if is_conditional or not (is_jump or found["opcode"] in ("EXIT", "RET")):
            successors.append(index + 1)
        code.append(Instruction(found["opcode"], [successor for successor in successors if successor < len(lines)]))
    return code


def topological_order(code: list[Instruction]) -> list[int]:
    """The reachable instructions, ordered so that only the jumps that close a loop go backwards."""
    finished = []
    seen = {0}
    stack = [(0, iter(code[0].successors))]
    while stack:
        index, successors = stack[-1]
        successor = next((each for each in successors if each not in seen), None)
        if successor is None:
            finished.append(index)
            stack.pop()
        else:
            seen.add(successor)
            stack.append((successor, iter(code[successor].successors)))
    return finished[::-1]


def loops(code: list[Instruction]) -> list[Loop]:
    order = topological_order(code)
    rank = {index: place for place, index in enumerate(order)}
    closing = [(first, last) for last in order for first in code[last].successors if rank[first] <= rank[last]]
    found = []
    for first, last in sorted(closing):
        longest = {first: Counter([code[first].opcode])}
        for index in order[rank[first] : rank[last]]:
            for successor in code[index].successors:
                if index not in longest or rank[successor] <= rank[index]:
                    continue
                path = longest[index] + Counter([code[successor].opcode])
                longest[successor] = max(longest.get(successor, path), path, key=Counter.total)
        found.append(Loop(first, last, longest[last]))
    return found


def print_loops(source: Path) -> None:
    code = parse(disassemble(source))
    print(f"{source.name}: {len(code)} instructions")
    found = loops(code)
    for loop in found:
        indent = "  " * (1 + sum(other.contains(loop) for other in found))
        opcodes = ", ".join(f"{count} {opcode}" for opcode, count in loop.opcodes.most_common())
        print(f"{indent}loop {loop.first} to {loop.last}: {loop.opcodes.total()} instructions ({opcodes})")


def per_group(code: list[Instruction]) -> float:
    """The instructions of `packed` for 32 weights and one row, between the barriers around its terms."""
    dots = [index for index, instruction in enumerate(code) if instruction.opcode == "IDP"]
    barriers = [index for index, instruction in enumerate(code) if instruction.opcode == "BAR"]
    first = max(index for index in barriers if index < dots[0])
    last = min(index for index in barriers if index > dots[-1])
    return (last - first) / (len(dots) / GROUP_DOTS)


def per_mma(found: list[Loop], encoding: str) -> float:
    """The instructions of `wide_mma` for each `mma` of its largest tile, with its copies and decoding."""
    [span, groups] = [loop for loop in found if loop.opcodes["IMMA"]]
    assert span.contains(groups)
    mmas = SPAN_MMAS * (2 if encoding == "Q6_K" else 1)
    turns = mmas / groups.opcodes["IMMA"]
    return (span.opcodes.total() + (turns - 1) * groups.opcodes.total()) / mmas


def check_matmuls(folder: Path) -> bool:
    """Prints the count of each specialized kernel, the highest among its variants. Returns whether all limits hold."""
    counts: dict[tuple[str, str], float] = {}
    # A file is NAME.FINGERPRINT.ARCHITECTURE.cu.
    files = sorted([*folder.glob("packed.*.cu"), *folder.glob("wide_mma.*.cu")])
    sources = {file.name.rsplit(".", 2)[0]: file for file in files}
    for source in sources.values():
        text = source.read_text()
        kernel = source.name.split(".")[0]
        encoding = re.search(r"specialized for (\w+)", text)
        is_for_several_rows = text.count('"dp4a.') > THREAD_GROUPS_MAX * GROUP_DOTS
        # Only the largest tile has no copies in flight while it multiplies.
        if not encoding or is_for_several_rows or "cp.async.wait_group 0" not in text:
            continue
        code = parse(disassemble(source))
        count = per_group(code) if kernel == "packed" else per_mma(loops(code), encoding[1])
        counts[kernel, encoding[1]] = max(count, counts.get((kernel, encoding[1]), 0))
    for (kernel, name), count in sorted(counts.items()):
        print(f"{kernel:11} {name:7} {count:5.1f} instructions per {'32 weights' if kernel == 'packed' else 'mma'}")
    missed = [key for key, limit in LIMITS.items() if key not in counts or counts[key] > limit]
    for kernel, name in missed:
        print(f"{kernel} for {name} is missing, or exceeds its limit of {LIMITS[kernel, name]}")
    return not missed


def variants(folder: Path, kernel: str) -> list[Path]:
    """One source for each fingerprint of `kernel`."""
    return list({file.name.split(".")[1]: file for file in sorted(folder.glob(f"{kernel}.*.cu"))}.values())


def portable_per_value(source: Path) -> float:
    """A lower bound of what `run` takes for a query, a key and one value of the head.

    That is an `FFMA` and half a load for the score, and an `FFMA`'s share of the innermost loop that adds values.
    """
    found = loops(parse(disassemble(source)))
    innermost = [loop.opcodes for loop in found if not any(loop.contains(other) for other in found)]
    adding = [opcodes for opcodes in innermost if opcodes["LDS"] > opcodes["FFMA"] > 0]
    return 1.5 + min((opcodes.total() / opcodes["FFMA"] for opcodes in adding), default=float("inf"))


def combine_per_value(source: Path) -> float:
    """The same share of the loop of `combine`, which loads three words for each run."""
    loading = [loop.opcodes for loop in loops(parse(disassemble(source))) if loop.opcodes["LDG"]]
    return max(3 * opcodes.total() / opcodes["LDG"] for opcodes in loading) / RUN_KEYS


def tensor_cores_per_key(source: Path) -> tuple[int, float]:
    """The head size of a `run_mma`, and at most what it takes for a query and a key in a full block and run."""
    code = parse(disassemble(source))
    found = loops(code)
    [step] = [loop for loop in found if not any(loop.contains(other) for other in found)]
    head_size = 2 * (step.opcodes["HMMA"] - 2)
    return head_size, QUERY_THREADS * (len(code) + (RUN_STEPS - 1) * step.opcodes.total()) / RUN_KEYS


def check_attention(folder: Path) -> bool:
    """Prints the instructions per query and key of both kernels on an F16 cache. Returns whether the limit holds."""
    sources = [source for source in variants(folder, "run_mma") if "cp.async.cg" in source.read_text()]
    # The highest count of each head size comes last.
    counts = dict(sorted(map(tensor_cores_per_key, sources)))
    if not counts:
        print("run_mma is missing")
        return False
    portable = min(map(portable_per_value, variants(folder, "run")))
    combine = max(map(combine_per_value, variants(folder, "combine")))
    shares = []
    for size, count in counts.items():
        at_most = count + size * combine
        at_least = size * (portable + combine)
        shares.append(at_most / at_least)
        share = f"{shares[-1]:.3f} of {at_least:.0f}"
        print(f"attention   {size:<7} {at_most:5.1f} instructions per query and key, {share}")
    is_within = 0 < min(shares) and max(shares) <= ATTENTION_LIMIT
    if not is_within:
        print(f"attention exceeds its limit of {ATTENTION_LIMIT}, or `run` has no loop that adds values")
    return is_within


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("sources", type=Path, nargs="+")
    for source in parser.parse_args().sources:
        if not source.is_dir():
            print_loops(source)
        elif not all([check_matmuls(source), check_attention(source)]):
            sys.exit(1)


if __name__ == "__main__":
    main()
