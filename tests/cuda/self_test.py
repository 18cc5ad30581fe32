"""The mock itself, on kernels with known results and known bugs.

Usage: with-mock python3 self_test.py [unittest arguments]
"""

import ctypes
import os
import subprocess
import sys
import unittest
from ctypes import byref, c_size_t, c_void_p

THREADS = 128


def launch(body: str) -> None:
    """Runs one block of a kernel, and prints the word that each thread left in `out`.

    The step that `ON_DEVICE_1` names runs on the second device, and all others on the first.
    """
    cuda, nvrtc = ctypes.CDLL("libcuda.so"), ctypes.CDLL("libnvrtc.so")
    context, program, module, function, out = (c_void_p() for _ in range(5))
    source = f'extern "C" __global__ void kernel(int* out) {{\nint t = threadIdx.x;\n{body}\n}}'
    ptx, words = ctypes.create_string_buffer(4096), (ctypes.c_int * THREADS)()
    size = c_size_t(ctypes.sizeof(words))

    def call(library: ctypes.CDLL, name: str, *arguments: object) -> None:
        if code := library[name](*arguments):
            sys.exit(f"{name} failed with {code}")

    def begin(step: str) -> None:
        call(cuda, "cuDevicePrimaryCtxRetain", byref(context), int(os.environ.get("ON_DEVICE_1") == step))
        call(cuda, "cuCtxSetCurrent", context)

    call(nvrtc, "nvrtcCreateProgram", byref(program), source.encode(), None, 0, None, None)
    call(nvrtc, "nvrtcCompileProgram", program, 0, None)
    call(nvrtc, "nvrtcGetPTX", program, ptx)
    call(cuda, "cuInit", 0)
    begin("load")
    call(cuda, "cuModuleLoadData", byref(module), ptx)
    call(cuda, "cuModuleGetFunction", byref(function), module, b"kernel")
    begin("allocate")
    call(cuda, "cuMemAlloc_v2", byref(out), size)
    begin("launch")
    call(cuda, "cuLaunchKernel", function, 1, 1, 1, THREADS, 1, 1, 0, None, byref(ctypes.pointer(out)), None)
    begin("copy")
    call(cuda, "cuMemcpyDtoHAsync_v2", words, out, size, None)
    print(*words)


class Mock(unittest.TestCase):
    def run_kernel(self, body: str, **card: str) -> "subprocess.CompletedProcess[str]":
        environment = os.environ | {"MOCK_CUDA_SOURCES": ""} | card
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
        self.assert_computes("out[t] = __dp4a(0x80FF0203, 0x7FFEFD04, t);", expected)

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


if __name__ == "__main__":
    if sys.argv[1:2] == ["--launch"]:
        launch(sys.argv[2])
    else:
        unittest.main()
