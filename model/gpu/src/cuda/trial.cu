// The kernel that an NVRTC must compile before coel uses it. It never runs. It has the headers, declarations and
// instructions of the generated kernels, which tests/cuda/compile_kernels.py checks.
#include <cuda_runtime.h>
#include <cuda_fp16.h>

struct Scalars {
    unsigned count;
};

#if __CUDA_ARCH__ >= 700
#define CONSTANT __grid_constant__
#else
#define CONSTANT
#endif

extern "C" __global__ void __launch_bounds__(128, 4) trial(unsigned* __restrict__ words, const CONSTANT Scalars scalars) {
    extern __shared__ __align__(16) unsigned shared[];
    shared[threadIdx.x] = words[threadIdx.x];
    __syncthreads();
    unsigned a = shared[scalars.count];
    unsigned b = __shfl_xor_sync(-1, a, 1);
    asm("{.reg .b16 low, high; mov.b32 {low, high}, %0; cvt.f32.f16 %0, low;}" : "+r"(b));
    asm("prmt.b32 %0, %0, %1, %1;" : "+r"(b) : "r"(a));
    float x = fma(exp(__uint_as_float(a)), sqrt(__uint_as_float(b)), __half2float(__ushort_as_half(a)));
    asm("prmt.b32 %0, %0, %1, %1;" : "+r"(a) : "r"(b));
    asm("ex2.approx.ftz.f32 %0, %0;" : "+f"(x));
    int sum = 0;
#if __CUDA_ARCH__ >= 610
    asm("dp4a.s32.s32 %0, %1, %2, %0;" : "+r"(sum) : "r"(a), "r"(b));
#endif
#if __CUDA_ARCH__ >= 800
    int sums[3] = {};
#define OPERANDS " {%0, %1, %2, %3}, {%4, %4, %4, %4}, {%5, %5}, {%0, %1, %2, %3};"
#define INTEGERS "+r"(sum), "+r"(sums[0]), "+r"(sums[1]), "+r"(sums[2])
    asm volatile("mma.sync.aligned.m16n8k32.row.col.s32.u8.s8.s32" OPERANDS : INTEGERS : "r"(a), "r"(b));
    asm volatile("mma.sync.aligned.m16n8k32.row.col.s32.s8.s8.s32" OPERANDS : INTEGERS : "r"(a), "r"(b));
    unsigned address = unsigned(__cvta_generic_to_shared(shared));
    asm volatile("cp.async.cg.shared.global [%0], [%1], 16;" : : "r"(address), "l"(words));
    asm volatile("cp.async.commit_group;");
    asm volatile("cp.async.wait_group 1;");
    asm volatile("cp.async.wait_all;");
    asm volatile("ldmatrix.sync.aligned.m8n8.x4.shared.b16 {%0, %1, %2, %3}, [%4];" : INTEGERS : "r"(address));
    asm volatile("ldmatrix.sync.aligned.m8n8.x4.trans.shared.b16 {%0, %1, %2, %3}, [%4];" : INTEGERS : "r"(address));
    asm("cvt.rn.f16x2.f32 %0, %1, %1;" : "=r"(a) : "f"(x));
    float scores[3] = {};
#define FLOATS "+f"(x), "+f"(scores[0]), "+f"(scores[1]), "+f"(scores[2])
    asm volatile("mma.sync.aligned.m16n8k16.row.col.f32.f16.f16.f32" OPERANDS : FLOATS : "r"(a), "r"(b));
#endif
#if __CUDA_ARCH__ >= 900
    asm volatile("griddepcontrol.wait;" ::: "memory");
    asm volatile("griddepcontrol.launch_dependents;");
#endif
    words[threadIdx.x] = sum + __float_as_uint(x);
}
