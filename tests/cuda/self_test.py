"""The mock itself, on kernels with known results and known bugs.

Usage: with-mock python3 self_test.py [unittest arguments]
"""

import ctypes
import os
import subprocess
import sys
import tempfile
import unittest
from ctypes import byref, c_size_t, c_void_p
from pathlib import Path

THREADS = 128
NOT_READY = 600
Words = ctypes.c_int * THREADS
SIZE = c_size_t(ctypes.sizeof(Words))


def call(name: str, *arguments: object) -> None:
    library = ctypes.CDLL("libnvrtc.so" if name.startswith("nvrtc") else "libcuda.so")
    if code := library[name](*arguments):
        sys.exit(f"{name} failed with {code}")


def create(name: str, *arguments: object) -> c_void_p:
    handle = c_void_p()
    call(name, byref(handle), *arguments)
    return handle


def begin(step: str) -> None:
    """The step that `ON_DEVICE_1` names runs on the second device, and all others on the first."""
    call("cuInit", 0)
    call("cuCtxSetCurrent", create("cuDevicePrimaryCtxRetain", int(os.environ.get("ON_DEVICE_1") == step)))


def load(name: str, parameters: str, body: str) -> c_void_p:
    source = "struct info_st { unsigned scalars[2], static_meta[6]; };\n"
    source += f'extern "C" __global__ void {name}({parameters}) {{\nint t = threadIdx.x;\n{body}\n}}'
    program = create("nvrtcCreateProgram", source.encode(), None, 0, None, None)
    ptx = ctypes.create_string_buffer(4096)
    call("nvrtcCompileProgram", program, 0, None)
    call("nvrtcGetPTX", program, ptx)
    return create("cuModuleGetFunction", create("cuModuleLoadData", ptx), name.encode())


def start(
    function: c_void_p, *arguments: "c_void_p | ctypes.Array[ctypes.c_int]", blocks: int = 1, shared_bytes: int = 0
) -> None:
    pointers = (c_void_p * len(arguments))(*map(ctypes.addressof, arguments))
    call("cuLaunchKernel", function, blocks, 1, 1, THREADS, 1, 1, shared_bytes, None, pointers, None)


def read(buffer: c_void_p) -> list[int]:
    words = Words()
    call("cuMemcpyDtoHAsync_v2", words, buffer, SIZE, None)
    return list(words)


def launch(body: str) -> None:
    """Runs one block of a kernel, and prints the word that each thread left in `out`."""
    begin("load")
    function = load("kernel", "int* out", body)
    begin("allocate")
    out = create("cuMemAlloc_v2", SIZE)
    begin("launch")
    start(function, out)
    begin("copy")
    print(*read(out))


def launch_checked(body: str) -> None:
    """Runs two blocks with 100 words of `shared` memory. `in` and `out` have 40 words, in one allocation."""
    begin("all")
    prologue = "int* shared = reinterpret_cast<int*>(\n&dynamic_shared_mem[0]);\nint b = blockIdx.x;\n"
    function = load("kernel", "const int* in, int* out, const info_st info", prologue + body)
    memory = create("cuMemAlloc_v2", SIZE)
    out = c_void_p((memory.value or 0) + 4 * int(os.environ.get("OUT_AT", "64")))
    start(function, memory, out, Words(0, 0, 40, 40), blocks=2, shared_bytes=400)
    read(memory)


class Checker(unittest.TestCase):
    def assert_finds(self, body: str, finding: str | None, **settings: str) -> None:
        environment = os.environ | settings | {"MOCK_CUDA_CHECK": "1"}
        command = [sys.executable, __file__, "--launch-checked", body]
        done = subprocess.run(command, check=False, env=environment, capture_output=True, text=True, timeout=120)
        self.assertEqual(done.returncode != 0, finding is not None, f"{body}\n{done.stderr}")
        self.assertIn(finding or "", done.stderr)

    def test_a_missing_barrier(self) -> None:
        race = "a write races with a read in shared memory"
        write = "if (t < 64) shared[t] = t;\n"
        for other, barrier, finding in (
            ("t ^ 32", "__syncthreads();", None),
            ("t ^ 32", "", race),
            ("t ^ 32", "__syncwarp();", race),
            ("t ^ 1", "__syncwarp();", None),
            ("t ^ 1", "__shfl_xor_sync(-1, t, 1);", race),
        ):
            self.assert_finds(f"{write}{barrier}\nif (t < 20) out[20 * b + t] = shared[{other}];", finding)

    def test_a_write_after_the_reads_of_several_threads(self) -> None:
        body = "if (t < 20) out[20 * b + t] = shared[0];\nif (t == 19) shared[0] = 1;"
        self.assert_finds(body, "a write races with a read in shared memory")

    def test_blocks_are_never_ordered(self) -> None:
        body = "if (t == 0) out[b] = 1;\n__syncthreads();\nif (t == 0) out[2 + b] = out[1 - b];"
        self.assert_finds(body, "a write races with a read in argument 1")

    def test_racing_writes_must_have_one_value(self) -> None:
        self.assert_finds("out[0] = 5;\nshared[0] = b;", None)
        self.assert_finds("out[0] = b;", "a write races with a write in argument 1")
        self.assert_finds("shared[0] = t == 127;", "a write races with a write in shared memory")

    def test_bounds(self) -> None:
        self.assert_finds("out[39] = in[39];\nshared[99] = 0;", None)
        self.assert_finds("out[39] = in[40];", "a read outside every argument")
        self.assert_finds("out[40] = 0;", "a write outside every output")
        self.assert_finds("shared[100] = 0;", "an access outside shared memory")
        self.assert_finds("int few[2] = {};\nout[0] = few[t % 3];", "an index outside a local array")
        self.assert_finds("if (t == 32) out[b] = 1 << t;", "a shift out of range")
        self.assert_finds("", "the output in argument 1 overlaps argument 0", OUT_AT="39")

    def test_alignment(self) -> None:
        body = "struct __align__(16) Quad { int a, b, c, d; };\nout[0] = reinterpret_cast<const Quad*>(in + AT)->b;"
        self.assert_finds(body.replace("AT", "4"), None)
        self.assert_finds(body.replace("AT", "2"), "a misaligned access")


class Mock(unittest.TestCase):
    def run_kernel(self, body: str, **card: str) -> "subprocess.CompletedProcess[str]":
        environment = os.environ | card
        command = [sys.executable, __file__, "--launch", body]
        return subprocess.run(command, check=False, env=environment, capture_output=True, text=True, timeout=120)

    def assert_computes(self, body: str, expected: list[int]) -> None:
        done = self.run_kernel(body)
        self.assertEqual(list(map(int, done.stdout.split())), expected, done.stderr)

    def assert_fails(self, body: str, why: str, **card: str) -> None:
        done = self.run_kernel(body, **card)
        self.assertNotEqual(done.returncode, 0)
        self.assertIn(why, done.stderr)

    def test_shuffles_and_votes(self) -> None:
        body = "for (int flip = 1; flip < 32; flip *= 2) t += __shfl_xor_sync(-1, t, flip);\nout[threadIdx.x] = t;"
        self.assert_computes(body, [sum(range(t // 32 * 32, t // 32 * 32 + 32)) for t in range(THREADS)])
        body = "if (t % 32 < 4) out[t] = __ballot_sync(-1, t % 2);"
        self.assert_computes(body, [0b1010 if t % 32 < 4 else -1 for t in range(THREADS)])

    def test_a_dot_product_of_signed_bytes(self) -> None:
        expected = [t + -128 * 127 + -1 * -2 + 2 * -3 + 3 * 4 for t in range(THREADS)]
        dot = 'asm("dp4a.s32.s32 %0, %1, %2, %0;" : "+r"(t) : "r"(0x80FF0203), "r"(0x7FFEFD04));'
        self.assert_computes(f"{dot}\nout[threadIdx.x] = t;", expected)

    def test_a_permutation_of_bytes(self) -> None:
        permute = 'asm("prmt.b32 %0, %0, %1, %2;" : "+r"(word) : "r"(0x77669544), "r"(0x1D70));'
        self.assert_computes(f"unsigned word = 0x33221109;\n{permute}\nout[t] = word;", [0x11FF7709] * THREADS)

    def test_the_conversion_of_a_half(self) -> None:
        convert = 'asm("{.reg .b16 low, high; mov.b32 {low, high}, %0; cvt.f32.f16 %0, low;}" : "+r"(word));'
        self.assert_computes(f"unsigned word = 0xABCD3C00;\n{convert}\nout[t] = word;", [0x3F800000] * THREADS)

    def test_a_barrier_orders_warps(self) -> None:
        body = "out[t] = t;\n__syncthreads();\nint other = out[127 - t];\n__syncthreads();\nout[t] = other;"
        self.assert_computes(body, list(reversed(range(THREADS))))

    def test_faulty_kernels(self) -> None:
        self.assert_fails("out[t + 1] = 0;", "kernel: invalid memory access")
        self.assert_fails("if (t < 32) __syncthreads();\nelse __syncthreads();", "different barriers")

    def test_an_old_driver_or_a_full_card(self) -> None:
        self.assert_fails("", "cuModuleLoadData failed with 222", MOCK_CUDA_DRIVER="12.4")
        self.assert_fails("", "cuMemAlloc_v2 failed with 2", MOCK_CUDA_FREE_MIB="0")

    def test_use_on_the_wrong_device(self) -> None:
        for step, why in (
            ("load", "the kernel kernel of device 1 is used on device 0"),
            ("allocate", "kernel: an argument of device 1 is used on device 0"),
            ("copy", "copied memory of device 0 is used on device 1"),
        ):
            self.assert_fails("", why, MOCK_CUDA_DEVICES="2", ON_DEVICE_1=step)


class Streams(unittest.TestCase):
    """Kernels and reads are on the default stream, and uploads on another. Fresh memory reads as -1."""

    def setUp(self) -> None:
        begin("all")
        self.stream, self.event = create("cuStreamCreate", 1), create("cuEventCreate", 0)
        self.slot, self.out = create("cuMemAlloc_v2", SIZE), create("cuMemAlloc_v2", SIZE)
        self.pinned = Words.from_address(create("cuMemHostAlloc", SIZE, 0).value or 0)
        self.pinned[:] = [7] * THREADS

    def upload(self, words: object) -> None:
        call("cuMemcpyHtoDAsync_v2", self.slot, words, SIZE, self.stream)
        call("cuEventRecord", self.event, self.stream)

    def test_a_copy_arrives_only_when_awaited(self) -> None:
        self.upload(self.pinned)
        self.assertEqual(read(self.slot)[0], -1)
        call("cuStreamWaitEvent", None, self.event, 0)
        self.assertEqual(read(self.slot)[0], 7)

    def test_polling_ends_unless_the_copy_is_held(self) -> None:
        self.upload(self.pinned)
        hold = Path(os.environ["MOCK_CUDA_HOLD"])
        hold.touch()
        results = {ctypes.CDLL("libcuda.so").cuEventQuery(self.event) for _ in range(3)}
        hold.unlink()
        self.assertEqual(results, {NOT_READY})
        seen = [(ctypes.CDLL("libcuda.so").cuEventQuery(self.event), read(self.slot)[0]) for _ in range(2)]
        self.assertEqual(seen, [(NOT_READY, -1), (0, 7)])

    def test_only_a_pageable_source_may_be_reused_at_once(self) -> None:
        for source, expected in ((self.pinned, 8), (Words(7), 7)):
            self.upload(source)
            source[0] = 8
            call("cuEventSynchronize", self.event)
            self.assertEqual(read(self.slot)[0], expected)

    def test_a_copy_overtakes_a_reader_that_was_not_awaited(self) -> None:
        start(load("kernel", "const int* slot, int* out", "out[t] = slot[t];"), self.slot, self.out)
        self.upload(self.pinned)
        call("cuStreamSynchronize", self.stream)
        self.assertEqual(read(self.out)[0], 7)

    def test_a_marked_matrix_is_traced(self) -> None:
        self.pinned[12:14] = [1234, 0]
        self.upload(self.pinned)
        call("cuStreamSynchronize", self.stream)
        self.assertEqual(read(self.slot), list(self.pinned))
        trace = Path(os.environ["MOCK_CUDA_TRACE"]).read_text()
        self.assertRegex(trace, r"(?s)upload bytes=512 .*matrix upload \S+ index=1 .*matrix download")

    def test_a_replay_skips_arithmetic_and_writes_routes(self) -> None:
        routes = Path(os.environ["MOCK_CUDA_REPLAY"])
        routes.write_text("3 1\n0 2\n")
        self.addCleanup(routes.unlink)
        parameters = "const int*, " * 5 + "int* out, const info_st info"
        # Three rows, which take two of four experts.
        arguments = [*[self.slot] * 5, self.out, Words(0, 0, 12, 1, 1, 1, 1, 21)]
        for name, body, expected in (
            ("kernel", "out[t] = 5;", [5] * THREADS),
            ("kernel", "out[t] = float(6);", [0] * 21 + [5]),
            ("route", "out[t] = float(6);", [1, 3, 4, 0, 2, 4, 1, 3, 4] + [0x3F000000] * 9 + [-22] * 3 + [5]),
        ):
            start(load(name, parameters, body), *arguments, blocks=3)
            self.assertEqual(read(self.out)[: len(expected)], expected)
        self.assertEqual(read(self.slot)[0], -1)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--launch"]:
        launch(sys.argv[2])
    elif sys.argv[1:2] == ["--launch-checked"]:
        launch_checked(sys.argv[2])
    else:
        with tempfile.TemporaryDirectory() as folder:
            os.environ |= {f"MOCK_CUDA_{name}": f"{folder}/{name}" for name in ("REPLAY", "MARKS", "TRACE", "HOLD")}
            os.environ["MOCK_CUDA_SOURCES"] = ""
            Path(folder, "MARKS").write_text("99 64\n1234 64\n")
            unittest.main()
