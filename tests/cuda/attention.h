// The PTX instructions of attention on tensor cores, some of which matmuls use too.
// Operands are in the order of their `asm` statements.
#pragma once

MOCK_INLINE unsigned __cvta_generic_to_shared(const void* pointer) {
    return static_cast<const unsigned char*>(pointer) - mock::thread.shared;
}

namespace mock {

// `cvt.rn.f16x2.f32`
MOCK_INLINE void pack_halves(unsigned& word, float high, float low) {
    word = unsigned(bits<unsigned short>(_Float16(high))) << 16 | bits<unsigned short>(_Float16(low));
}

// `ex2.approx.ftz.f32`, in place.
MOCK_INLINE void exp2(float& x) { x = result(x < -126.0f ? 0.0f : __builtin_exp2f(x)); }

// `mma.sync.aligned.m16n8k16.row.col.f32.f16.f16.f32`, in place. A card truncates partial sums, where this rounds once.
//
// Lane 4g + t holds columns 2t and 2t + 1 of A in registers 0 (row g) and 1 (row g + 8), and the columns 8 further in
// registers 2 and 3. It holds the same two ranges of column g of B. Its sums are columns 2t and 2t + 1 of rows g and
// g + 8.
MOCK_UNCHECKED __attribute__((noinline)) inline void mma_f16(float& d0, float& d1, float& d2, float& d3, unsigned a0,
                                                             unsigned a1, unsigned a2, unsigned a3, unsigned b0,
                                                             unsigned b1) {
    const unsigned registers[] = {a0, a1, a2, a3, b0, b1};
    const Exchange* all = thread.exchange(registers, sizeof registers);
    if (all->lanes != ~0u) __builtin_trap();
    unsigned g = thread.lane / 4, t = thread.lane % 4;
    double sums[] = {d0, d1, d2, d3};
    for (unsigned k = 0; k < 16; k++) {
        // Value `k` of a row of A or a column of B, whose four lanes have the two ranges in these registers.
        auto value = [&](unsigned line, unsigned first, unsigned second) MOCK_UNCHECKED -> double {
            unsigned word = all->words[4 * line + k % 8 / 2][k < 8 ? first : second];
            return float(bits<_Float16>(static_cast<unsigned short>(word >> k % 2 * 16)));
        };
        double upper = value(g, 0, 2), lower = value(g, 1, 3);
        double even = value(2 * t, 4, 5), odd = value(2 * t + 1, 4, 5);
        sums[0] += upper * even;
        sums[1] += upper * odd;
        sums[2] += lower * even;
        sums[3] += lower * odd;
    }
    d0 = sums[0];
    d1 = sums[1];
    d2 = sums[2];
    d3 = sums[3];
}

// `ldmatrix.sync.aligned.m8n8.x4.shared.b16`, with or without `.trans`.
//
// Lane 8i + r passes the address of row r of matrix i. Lane 4g + t receives elements 2t and 2t + 1 of row g of each
// matrix, or of its column g.
template <bool Transposed, class Word>
__attribute__((noinline)) void load_matrices(Word& m0, Word& m1, Word& m2, Word& m3, unsigned address) {
    const Exchange* all = thread.exchange(&address, sizeof address);
    if (all->lanes != ~0u || address % 16 != 0) __builtin_trap();
    unsigned g = thread.lane / 4, t = thread.lane % 4;
    auto load = [&](unsigned matrix) -> unsigned {
        auto row = [&](unsigned index) { return thread.shared + all->words[8 * matrix + index][0]; };
        if (!Transposed) return reinterpret_cast<const unsigned*>(row(g))[t];
        auto element = [&](unsigned index) -> unsigned {
            return reinterpret_cast<const unsigned short*>(row(index))[g];
        };
        return element(2 * t) | element(2 * t + 1) << 16;
    };
    m0 = load(0);
    m1 = load(1);
    m2 = load(2);
    m3 = load(3);
}

struct __align__(16) Quad {
    unsigned words[4];
};

// A thread's copies that have not been awaited: a ring from `finished` to `started`.
struct Copies {
    static constexpr unsigned MAX = 64;
    unsigned long block_serial;
    unsigned finished, started, committed_groups;
    struct Copy {
        Quad value, *target;
        unsigned group;
    } ring[MAX];
};

inline Copies& own_copies() {
    static Copies all[1024];
    Copies& copies = all[threadIdx.x + blockDim.x * (threadIdx.y + blockDim.y * threadIdx.z)];
    // What an earlier block never awaited is lost.
    if (copies.block_serial != thread.block_serial) copies.finished = copies.started = copies.committed_groups = 0;
    copies.block_serial = thread.block_serial;
    return copies;
}

// `cp.async.cg.shared.global` of 16 bytes. The source is read at once, and the target holds NaNs until it is awaited.
inline void start_copy(unsigned address, const void* source) {
    Copies& copies = own_copies();
    bool is_full = copies.started - copies.finished == Copies::MAX;
    if (is_full || (address | reinterpret_cast<unsigned long>(source)) % 16 != 0) __builtin_trap();
    Quad* target = reinterpret_cast<Quad*>(thread.shared + address);
    *target = {~0u, ~0u, ~0u, ~0u};
    copies.ring[copies.started++ % Copies::MAX] = {*static_cast<const Quad*>(source), target, copies.committed_groups};
}

// `cp.async.commit_group`
inline void commit_copies() { own_copies().committed_groups++; }

// `cp.async.wait_group`, whose number is in the instruction or an operand.
template <unsigned Pending = 0>
void finish_groups(unsigned pending = Pending) {
    for (Copies& copies = own_copies(); copies.finished < copies.started; copies.finished++) {
        const Copies::Copy& copy = copies.ring[copies.finished % Copies::MAX];
        if (copy.group + pending >= copies.committed_groups) return;
        *copy.target = copy.value;
    }
}

// `cp.async.wait_all`
inline void finish_copies() {
    commit_copies();
    finish_groups();
}

}  // namespace mock
