"""The mock itself, on kernels with known results and known bugs.

Usage: with-mock python3 self_test.py [unittest arguments]
"""

import ctypes
import os
import re
import subprocess
import sys
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from ctypes import byref, c_int, c_size_t, c_uint, c_void_p
from pathlib import Path

THREADS = 128
NOT_READY = 600
Words = ctypes.c_int * THREADS
SIZE = c_size_t(ctypes.sizeof(Words))
WAIT = 'asm volatile("griddepcontrol.wait;" ::: "memory");\n'
RELEASE = 'asm volatile("griddepcontrol.launch_dependents;");\n'
SHARED = "int* shared = reinterpret_cast<int*>(\n&dynamic_shared_mem[0]);\n"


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


def load(name: str, parameters: str, body: str, *options: str) -> c_void_p:
    source = "struct info_st { unsigned scalars[2], static_meta[6]; };\n"
    source += f'extern "C" __global__ void __launch_bounds__({THREADS}, 2) {name}({parameters}) {{\n'
    source += f"int t = threadIdx.x;\n{body}\n}}"
    program = create("nvrtcCreateProgram", source.encode(), None, 0, None, None)
    ptx = ctypes.create_string_buffer(4096)
    call("nvrtcCompileProgram", program, len(options), (ctypes.c_char_p * len(options))(*map(str.encode, options)))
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
    prologue = SHARED + "int b = blockIdx.x;\n"
    function = load("kernel", "const int* in, int* out, const info_st info", prologue + body)
    memory = create("cuMemAlloc_v2", SIZE)
    out = c_void_p((memory.value or 0) + 4 * int(os.environ.get("OUT_AT", "64")))
    start(function, memory, out, Words(0, 0, 40, 40), blocks=2, shared_bytes=400)
    read(memory)


class Config(ctypes.Structure):
    _fields_ = (("sizes", c_uint * 7), ("stream", c_void_p), ("attributes", c_void_p), ("count", c_uint))


class Launcher:
    """A stream whose kernels take `in` and `out`, from the buffers `a`, `b` and `c`. `pinned` holds sevens."""

    def __init__(self) -> None:
        begin("all")
        self.stream, self.event = create("cuStreamCreate", 1), create("cuEventCreate", 0)
        self.a, self.b, self.c = (create("cuMemAlloc_v2", SIZE) for _ in range(3))
        self.pinned = Words.from_address(create("cuMemHostAlloc", SIZE, 0).value or 0)
        self.pinned[:] = [7] * THREADS
        self.executable = c_void_p()

    def launch(
        self, body: str, source: str, out: str, *options: str, name: str = "kernel", early: int = 0, size: int = THREADS
    ) -> None:
        architecture = f"--gpu-architecture=sm_{os.environ['MOCK_CUDA_CAPABILITY']}"
        function = load(name, "const int* in, int* out, const info_st info", SHARED + body, architecture, *options)
        call("cuFuncSetAttribute", function, 8, 64 << 10)
        attribute = (c_int * 18)(6, 0, early)
        config = Config((1, 1, 1, size, 1, 1, 64 << 10), self.stream, ctypes.addressof(attribute), 1)
        info = Words(1, 0, THREADS, THREADS)
        pointers = (c_void_p * 3)(*map(ctypes.addressof, (getattr(self, source), getattr(self, out), info)))
        call("cuLaunchKernelEx", byref(config), function, pointers, None)
        info[0] = 1000

    def upload(self) -> None:
        call("cuMemcpyHtoDAsync_v2", self.a, self.pinned, SIZE, self.stream)

    def sync(self) -> None:
        call("cuStreamSynchronize", self.stream)

    def show(self, buffer: str) -> None:
        words = Words()
        call("cuMemcpyDtoHAsync_v2", words, getattr(self, buffer), SIZE, self.stream)
        print(words[0])

    def capture(self) -> None:
        call("cuStreamBeginCapture_v2", self.stream, 1)

    def instantiate(self) -> None:
        graph = c_void_p()
        call("cuStreamEndCapture", self.stream, byref(graph))
        self.executable = create("cuGraphInstantiateWithFlags", graph, c_size_t(0))
        call("cuGraphDestroy", graph)

    def build(self) -> None:
        """A graph that leaves twice the successor of `pinned` in `c`."""
        self.capture()
        self.upload()
        self.launch("out[t] = in[t] + info.scalars[0];", "a", "b", name="first")
        self.launch("out[t] = fma(float(in[t]), 2.0f, 0.0f);", "b", "c", name="second")
        self.instantiate()

    def replay(self) -> None:
        call("cuGraphLaunch", self.executable, self.stream)


class Scripted(unittest.TestCase):
    """Runs statements in a new process, with a `Launcher` as `s`, on a checked card with `sm_90`."""

    def play(self, script: str, failure: str | None = None, **settings: str) -> list[int]:
        settings = {"CAPABILITY": "90", "CHECK": "1"} | settings
        environment = os.environ | {f"MOCK_CUDA_{name}": value for name, value in settings.items()}
        command = [sys.executable, __file__, "--play", script]
        done = subprocess.run(command, check=False, env=environment, capture_output=True, text=True, timeout=120)
        self.assertEqual(done.returncode != 0, failure is not None, f"{script}\n{done.stderr}")
        self.assertIn(failure or "", done.stderr)
        return list(map(int, done.stdout.split()))

    def compute(self, body: str, *options: str, **settings: str) -> int:
        return self.play(f"s.upload(); s.launch({body!r}, 'a', 'b', *{options}); s.show('b')", **settings)[0]


class Instructions(Scripted):
    def test_only_explicit_multiply_adds_fuse_without_fmad(self) -> None:
        # The square of 4097 needs 25 bits.
        body = "float x = 4090 + in[t];\nout[t] = x * x - 16785408.0f + 2 * fma(x, x, -16785408.0f);"
        self.assertEqual([self.compute(body, *options, CHECK="0") for options in ([], ["--fmad=false"])], [3, 2])

    def test_groups_of_copies_arrive_in_order(self) -> None:
        copy = 'asm volatile("cp.async.cg.shared.global [%0], [%1], 16;" :: "r"(48 * t + AT), "l"(in));\n'
        commit = 'asm volatile("cp.async.commit_group;");\n'
        body = commit.join(copy.replace("AT", at) for at in ("0", "16", "32"))
        for wait in ('wait_group 2;"', 'wait_group 1;" : : ', 'wait_group %0;" :: "n"(0)', 'wait_all;"'):
            body += f'asm volatile("cp.async.{wait});\nfor (int i = 0; i < 12; i += 4) n += shared[12 * t + i] == 7;\n'
            body += "n *= 10;\n"
        self.assertEqual(self.compute(f"int n = 0;\n{body}out[t] = n;"), 1230)

    def test_a_product_of_loaded_matrices(self) -> None:
        body = """shared[t] = 0x01010101u * (252 + t / 32);
            __syncthreads();
            int a0, a1, a2, a3, d0 = 5, d1 = 0, d2 = 0, d3 = 0;
            asm volatile("ldmatrix.sync.aligned.m8n8.x4.shared.b16 {%0, %1, %2, %3}, [%4];"
                : "=r"(a0), "=r"(a1), "=r"(a2), "=r"(a3) : "r"(t % 32 * 16));
            asm volatile("mma.sync.aligned.m16n8k32.row.col.s32.s8.s8.s32 ...;"
                : "+r"(d0), "+r"(d1), "+r"(d2), "+r"(d3) : "r"(a0), "r"(a1), "r"(a2), "r"(a3), "r"(a3), "r"(a2));
            out[t] = d0;"""
        self.assertEqual(self.compute(body), 5 + 16 * (-4 * -1 + -2 * -2))

    def test_a_prefetch_and_shuffles_of_floats(self) -> None:
        body = 'asm volatile("prefetch.global.L2 [%0];" :: "l"(&in[1000]));\n'
        self.assertEqual(self.compute(body + "out[t] = 2 * __shfl_xor_sync(-1, __shfl_sync(-1, t / 2.0f, 5), 1);"), 5)

    def test_limits(self) -> None:
        self.play("s.launch('', 'a', 'b', size=129)", "its launch bounds")
        self.play("s.launch('', 'a', 'b')", "an attribute that the card does not support", CAPABILITY="61")
        self.play("call('cuMemcpyDtoHAsync_v2', byref(s.pinned, 4), s.a, SIZE, s.stream)", "leaves its pinned buffer")
        self.play("call('cuStreamDestroy_v2', s.stream); s.upload()", "a destroyed stream")


class EarlyLaunches(Scripted):
    def follow(self, body: str, finding: str | None, between: str = "pass") -> None:
        """`body` follows a kernel that wrote the even words of its `in`, with and without a graph."""
        steps = f"s.launch('out[t & ~1] = 1;', 'a', 'b'); {between}; s.launch({body!r}, 'b', 'c', early=1)"
        self.play(f"{steps}; s.sync()", finding)
        if "sync" not in between:
            self.play(f"s.capture(); {steps}; s.instantiate(); s.replay(); s.sync()", finding)

    def test_reads_before_the_wait(self) -> None:
        finding = "a read of the previous kernel's output before"
        self.follow(f"shared[t] = in[1];\n{WAIT}{RELEASE}out[t] = in[0];", None)
        body = f"int x = in[2];\n{WAIT}{RELEASE}out[t] = x;"
        self.follow(body, finding)
        for between in ("s.upload()", "s.sync()", "s.launch('', 'a', 'c')"):
            self.follow(body, None, between)
        copy = 'asm volatile("cp.async.cg.shared.global [%0], [%1], 16;" :: "r"(16 * t), "l"(in));\n'
        self.follow(copy + WAIT + 'asm volatile("cp.async.wait_all;");', finding)

    def test_threads_wait_first(self) -> None:
        self.follow(f"out[t] = 1;\n{WAIT}", "a write before griddepcontrol.wait")
        self.follow(f"if (t < 128) return;\n{WAIT}", "no thread reaches griddepcontrol.wait")
        self.follow(RELEASE + WAIT, "launch_dependents before griddepcontrol.wait")

    def test_older_cards_and_drivers(self) -> None:
        for body in (WAIT, RELEASE):
            self.play(f"s.launch({body!r}, 'a', 'b')", "griddepcontrol needs sm_90", CAPABILITY="89")
        self.play("s.launch('', 'a', 'b', early=1)", "an early launch needs", CAPABILITY="89")


class Graphs(Scripted):
    def test_arguments_are_copied_and_uploads_read_late(self) -> None:
        script = "s.build(); s.show('c'); s.replay(); s.show('c'); s.replay(); s.pinned[0] = 9\n"
        self.assertEqual(self.play(script + "call('cuGraphExecDestroy', s.executable); s.show('c')"), [-1, 16, 20])

    def test_what_a_capture_forbids(self) -> None:
        for step, what in (
            ("s.sync()", "a sync"),
            ("call('cuCtxSynchronize')", "a sync"),
            ("call('cuEventSynchronize', s.event)", "a sync"),
            ("ThreadPoolExecutor().submit(s.sync).result()", "a sync"),
            ("call('cuEventRecord', s.event, s.stream)", "an event's record"),
            ("s.show('a')", "a download"),
            ("s.pinned = Words(); s.upload()", "a pageable or pitched upload"),
            ("create('cuMemHostAlloc', SIZE, 0)", "an allocation"),
        ):
            self.play(f"s.capture(); {step}", f"{what} during a capture")
        self.play("s.capture(); ctypes.CDLL('libcuda.so').cuCtxSynchronize(); s.instantiate()", "failed with 901")
        self.play("s.capture(); ThreadPoolExecutor().submit(s.instantiate).result()", "ends on another thread")

    def test_other_threads_go_on_during_a_capture(self) -> None:
        script = "s.upload(); call('cuEventRecord', s.event, s.stream); s.capture(); pool = ThreadPoolExecutor()\n"
        script += "pool.submit(call, 'cuEventSynchronize', s.event).result(); pool.submit(Launcher).result()\n"
        self.play(script + "s.instantiate()")

    def test_a_replay_after_something_was_freed(self) -> None:
        for step, why in (
            ("call('cuMemFree_v2', s.b); create('cuMemAlloc_v2', SIZE)", "first: an argument was freed"),
            ("call('cuMemFreeHost', s.pinned)", "a copy of freed memory"),
            ("call('cuGraphExecDestroy', s.executable)", "a graph is used that does not exist"),
        ):
            self.play(f"s.build(); {step}; s.replay()", why)

    def test_planted_faults(self) -> None:
        script = "s.build(); s.pinned[0] = 99; s.replay(); s.show('c')"
        self.play(script, "cuGraphInstantiateWithFlags failed", GRAPHS="fail")
        self.play(script, "cuGraphLaunch failed with 719", FAIL="second")
        lose = "s.build(); ctypes.CDLL('libcuda.so').cuGraphLaunch(s.executable, s.stream); s.sync()"
        self.play(lose, "cuStreamSynchronize failed with 719", LOSE="second")
        self.assertEqual(self.play(script, GRAPHS="wrong"), [-2])
        self.assertEqual(self.play(script, CORRUPT="second"), [206])
        self.assertEqual(self.play(script, REPLAY=os.devnull), [0])
        query = "print(ctypes.CDLL('libcuda.so').cuStreamQuery(s.stream))"
        self.assertEqual(self.play(f"s.build(); {query}; s.replay(); {query}; {query}", HANG="sync:2"), [0, 600, 600])

    def test_the_trace(self) -> None:
        with tempfile.NamedTemporaryFile("r") as file:
            self.play("s.build(); s.replay(); s.sync(); begin('all'); s.replay()", TRACE=file.name)
            trace = re.sub(r" (stream|thread)=\d+", "", file.read())
        first = int(re.findall(r"calls=(\d+)", trace)[0])
        replay = "graph nodes=3 calls={0}\nupload bytes=512 graph=1\n"
        replay += "launch first blocks=1 graph=1 calls={0}\nlaunch second blocks=1 graph=1 calls={0}\n"
        expected = f"instantiate nodes=3\n{replay.format(first)}sync calls={first + 1}\n{replay.format(first + 5)}"
        self.assertEqual(trace.split("pin bytes=512\n")[1], expected)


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
    elif sys.argv[1:2] == ["--play"]:
        exec(sys.argv[2], globals() | {"s": Launcher(), "ThreadPoolExecutor": ThreadPoolExecutor})  # noqa: S102
    else:
        with tempfile.TemporaryDirectory() as folder:
            os.environ |= {f"MOCK_CUDA_{name}": f"{folder}/{name}" for name in ("REPLAY", "MARKS", "TRACE", "HOLD")}
            os.environ["MOCK_CUDA_SOURCES"] = ""
            Path(folder, "MARKS").write_text("99 64\n1234 64\n")
            unittest.main()
