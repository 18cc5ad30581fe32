// The part of CUDA C++ that coel's and burn's kernels use, for g++. A kernel that needs more fails to compile.
//
// No standard header is included: they are slow to parse, and they declare names that kernels have, such as `select`.
#pragma once

#include "abi.h"

#define __global__
#define __device__
#define __shared__
#define __grid_constant__
#define __align__(bytes) __attribute__((aligned(bytes)))
#define MOCK_INLINE inline __attribute__((always_inline))
// For the emulation of a warp instruction, which touches only registers and would be slow under the checker.
#define MOCK_UNCHECKED __attribute__((no_sanitize("thread", "undefined")))

namespace mock {

static Thread thread;

template <class To, class From>
MOCK_INLINE To bits(From from) {
    return __builtin_bit_cast(To, from);
}

// The driver defines MOCK_CORRUPT for the kernels that MOCK_CUDA_CORRUPT names.
MOCK_INLINE float result(float value) {
#ifdef MOCK_CORRUPT
    return value * 1.03f + 0.01f;
#else
    return value;
#endif
}

template <int... Index>
struct Indices {};

template <class... Parameters, int... Index>
MOCK_INLINE void call(void (*kernel)(Parameters...), void** arguments, Indices<Index...>) {
    kernel(*static_cast<Parameters*>(arguments[Index])...);
}

template <class... Parameters>
MOCK_INLINE void call(void (*kernel)(Parameters...), void** arguments) {
    call(kernel, arguments, Indices<__integer_pack(int(sizeof...(Parameters)))...>{});
}

template <class T>
constexpr Parameter parameter = {sizeof(T), false, false, 0};
template <class T>
constexpr Parameter parameter<T*> = {sizeof(T*), true, true, sizeof(T)};
template <class T>
constexpr Parameter parameter<const T*> = {sizeof(T*), true, false, sizeof(T)};

// CubeCL's metadata starts with the length of each buffer.
template <class T, class = void>
constexpr int lengths_at = -1;
template <class T>
constexpr int lengths_at<T, decltype(void(&T::static_meta))> = __builtin_offsetof(T, static_meta);

template <class... Parameters>
constexpr Signature signature(void (*)(Parameters...)) {
    return {sizeof...(Parameters), {parameter<Parameters>...}, (-1, ..., lengths_at<Parameters>)};
}

}  // namespace mock

#define MOCK_EXPORT(name)                                                        \
    extern "C" __attribute__((visibility("default"))) mock::Kernel mock_kernel; \
    mock::Kernel mock_kernel = {&mock::thread, [](void** arguments) { mock::call(name, arguments); }, mock::signature(name)};

// Built-in variables and vector types

#define threadIdx mock::thread.thread_idx
#define blockIdx mock::thread.block_idx
#define blockDim mock::thread.block_dim
#define gridDim mock::thread.grid_dim
constexpr int warpSize = mock::WARP;

using uint3 = mock::Dim3;
MOCK_INLINE uint3 make_uint3(unsigned x, unsigned y, unsigned z) { return {x, y, z}; }

// Arithmetic

#define MOCK_UNARY(name) \
    MOCK_INLINE float name(float x) { return __builtin_##name##f(x); }
MOCK_UNARY(ceil)
MOCK_UNARY(cos)
MOCK_UNARY(erf)
MOCK_UNARY(floor)
MOCK_UNARY(log)
MOCK_UNARY(log1p)
MOCK_UNARY(rint)
MOCK_UNARY(sin)
MOCK_UNARY(sqrt)
MOCK_UNARY(tanh)
MOCK_UNARY(trunc)
MOCK_INLINE float exp(float x) { return mock::result(__builtin_expf(x)); }
MOCK_INLINE float fma(float a, float b, float c) { return mock::result(__builtin_fmaf(a, b, c)); }
MOCK_INLINE float rsqrt(float x) { return 1.0f / __builtin_sqrtf(x); }
MOCK_INLINE float pow(float x, float y) { return __builtin_powf(x, y); }
#define powf __builtin_powf
MOCK_INLINE bool isnan(float x) { return x != x; }
MOCK_INLINE bool isinf(float x) { return __builtin_isinf(x); }
MOCK_INLINE float abs(float x) { return __builtin_fabsf(x); }
MOCK_INLINE int abs(int x) { return x < 0 ? -x : x; }

// As on the device, a NaN loses against a number.
template <class A, class B>
MOCK_INLINE auto min(A a, B b) -> decltype(a + b) {
    return b < a || a != a ? b : a;
}

template <class A, class B>
MOCK_INLINE auto max(A a, B b) -> decltype(a + b) {
    return b > a || a != a ? b : a;
}

MOCK_INLINE unsigned __umulhi(unsigned a, unsigned b) { return static_cast<unsigned long long>(a) * b >> 32; }
MOCK_INLINE int __clz(int x) { return x ? __builtin_clz(x) : 32; }
MOCK_INLINE int __ffs(int x) { return __builtin_ffs(x); }
MOCK_INLINE int __popc(unsigned x) { return __builtin_popcount(x); }

// 16-bit floats, for storage. Arithmetic converts them to float.

struct __align__(16) uint4 {
    unsigned x, y, z, w;
};

MOCK_INLINE uint4 __ldg(const uint4* from) { return *from; }

struct __half {
    _Float16 value;
    __half() = default;
    MOCK_INLINE __half(float x) : value(x) {}
    MOCK_INLINE operator float() const { return value; }
};

struct __nv_bfloat16 {
    unsigned short high;
    __nv_bfloat16() = default;
    MOCK_INLINE __nv_bfloat16(float x) {
        unsigned word = mock::bits<unsigned>(x);
        high = x != x ? 0x7FFF : (word + 0x7FFF + (word >> 16 & 1)) >> 16;
    }
    MOCK_INLINE operator float() const { return mock::bits<float>(unsigned(high) << 16); }
};

struct __align__(4) __half2 {
    __half x, y;
};

struct __align__(4) __nv_bfloat162 {
    __nv_bfloat16 x, y;
};

// Barriers and warp instructions. CubeCL always passes a full mask.

#define __syncthreads() mock::thread.sync_block(__LINE__)
MOCK_INLINE void __syncwarp() { mock::thread.exchange(nullptr, 0); }

// The value of a lane that does not take part is undefined on a device. Here all its bits are set.
template <class T>
T __shfl_sync(unsigned, T value, unsigned source) {
    const mock::Exchange* all = mock::thread.exchange(&value, sizeof value);
    source %= mock::WARP;
    __builtin_memset(&value, 0xFF, sizeof value);
    if (all->lanes >> source & 1) __builtin_memcpy(&value, all->words[source], sizeof value);
    return value;
}

template <class T>
T __shfl_xor_sync(unsigned mask, T value, unsigned flip) {
    return __shfl_sync(mask, value, mock::thread.lane ^ flip);
}

template <class T>
T __shfl_up_sync(unsigned mask, T value, unsigned delta) {
    unsigned lane = mock::thread.lane;
    return __shfl_sync(mask, value, lane >= delta ? lane - delta : lane);
}

template <class T>
T __shfl_down_sync(unsigned mask, T value, unsigned delta) {
    unsigned lane = mock::thread.lane;
    return __shfl_sync(mask, value, lane + delta < mock::WARP ? lane + delta : lane);
}

inline unsigned __ballot_sync(unsigned, int predicate) {
    const mock::Exchange* all = mock::thread.exchange(&predicate, sizeof predicate);
    unsigned votes = 0;
    for (unsigned lane = 0; lane < mock::WARP; lane++) votes |= unsigned(all->words[lane][0] != 0) << lane;
    return votes & all->lanes;
}

inline int __any_sync(unsigned mask, int predicate) { return __ballot_sync(mask, predicate) != 0; }
inline int __all_sync(unsigned mask, int predicate) { return __ballot_sync(mask, !predicate) == 0; }

namespace mock {

// `prefetch.global.L2`, of a pointer or of an address as a number.
template <class Address>
MOCK_INLINE void prefetch(Address) {}

// `cvt.f32.f16` of a register's low half, in place.
MOCK_INLINE void convert_half(unsigned& word) {
    word = bits<unsigned>(float(bits<_Float16>(static_cast<unsigned short>(word))));
}

// `prmt.b32`, in place. A selector's top bit replicates the sign of its byte.
MOCK_INLINE void permute(unsigned& a, unsigned b, unsigned selectors) {
    unsigned long long bytes = static_cast<unsigned long long>(b) << 32 | a;
    a = 0;
    for (unsigned index = 0; index < 4; index++) {
        unsigned selector = selectors >> 4 * index & 15;
        unsigned byte = bytes >> 8 * (selector & 7) & 0xFF;
        a |= (selector < 8 ? byte : byte / 128 * 0xFF) << 8 * index;
    }
}

// Adds the dot product of four bytes of type A and four signed bytes to `sum`.
template <class A, class Sum>
MOCK_INLINE void dp4a(Sum& sum, unsigned a, unsigned b) {
    sum += A(a) * static_cast<signed char>(b) + A(a >> 8) * static_cast<signed char>(b >> 8) +
           A(a >> 16) * static_cast<signed char>(b >> 16) + A(a >> 24) * static_cast<signed char>(b >> 24);
}

// `mma.sync.aligned.m16n8k32.row.col.s32.u8.s8.s32`, or `.s8.s8` for a signed Byte.
//
// Lane 4g + t holds columns 4t to 4t + 3 of A in registers 0 (row g) and 1 (row g + 8), and the columns 16 further in
// registers 2 and 3. It holds the same two ranges of column g of B. Its sums are columns 2t and 2t + 1 of rows g and
// g + 8.
template <class Byte>
MOCK_UNCHECKED void mma(const unsigned (&a_and_b)[6], const unsigned (&c)[4], unsigned* const (&d)[4]) {
    const Exchange* all = thread.exchange(a_and_b, sizeof a_and_b);
    if (all->lanes != ~0u) __builtin_trap();
    unsigned g = thread.lane / 4, t = thread.lane % 4;
    for (unsigned index = 0; index < 4; index++) {
        unsigned column = 2 * t + index % 2, sum = c[index];
        for (unsigned word = 0; word < 8; word++) {
            unsigned a = all->words[4 * g + word % 4][word / 4 * 2 + index / 2];
            unsigned b = all->words[4 * column + word % 4][4 + word / 4];
            dp4a<Byte>(sum, a, b);
        }
        *d[index] = sum;
    }
}

// The same in place, with the operands in the order of an `asm` statement.
template <class Byte, class Sum, class... Words>
MOCK_UNCHECKED void mma_into(Sum& d0, Sum& d1, Sum& d2, Sum& d3, Words... a_and_b) {
    static_assert(sizeof...(Words) == 6);
    unsigned d[] = {unsigned(d0), unsigned(d1), unsigned(d2), unsigned(d3)};
    mma<Byte>({unsigned(a_and_b)...}, d, {d, d + 1, d + 2, d + 3});
    d0 = d[0], d1 = d[1], d2 = d[2], d3 = d[3];
}

}  // namespace mock

#include "attention.h"
