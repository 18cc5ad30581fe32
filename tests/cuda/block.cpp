// The threads of a block as fibers that switch at barriers and warp instructions.
#include "block.h"

#include <sys/mman.h>

#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <cstring>

#include "checker.h"

#ifndef __x86_64__
#error "the CUDA mock switches fibers on x86-64 only"
#endif

// Saves the running fiber in `from` and resumes `to`. swapcontext would make a system call each time.
extern "C" void mock_switch(void** from, void* to);
asm(R"(
    .pushsection .text
    .hidden mock_switch
    .globl mock_switch
mock_switch:
    .irp register, rbp, rbx, r12, r13, r14, r15
    push %\register
    .endr
    mov %rsp, (%rdi)
    mov %rsi, %rsp
    .irp register, r15, r14, r13, r12, rbx, rbp
    pop %\register
    .endr
    ret
    .popsection
)");

namespace mock {
namespace {

constexpr size_t PAGE = 4096, STACK_BYTES = 256 << 10, SAVED_REGISTERS = 6;

enum class State { Ready, AtWarpInstruction, AtBarrier, Done };

struct Fiber {
    void* stack_pointer;
    Dim3 index;
    State state;
    int barrier_line;
};

Fiber fibers[MAX_THREADS];
const Launch* launch;
void* scheduler;
// The running fiber, and the bounds of its warp.
Fiber *current, *warp_begin, *warp_end;
// Lanes read the results of one warp instruction while others already pass the operands of the next.
Exchange exchanges[2];
Exchange* filling = exchanges;

// `bytes` between two pages that cannot be accessed. Returns their end.
unsigned char* guarded(size_t bytes) {
    void* all = mmap(nullptr, bytes + 2 * PAGE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (all == MAP_FAILED) abort();
    auto* begin = static_cast<unsigned char*>(all) + PAGE;
    if (mprotect(begin, bytes, PROT_READ | PROT_WRITE) != 0) abort();
    return begin + bytes;
}

// Resumes the first ready lane from `next` on, or else the scheduler.
void resume(Fiber* next, void** from) {
    while (next < warp_end && next->state != State::Ready) next++;
    if (next == warp_end) {
        if (from != &scheduler) mock_switch(from, scheduler);
        return;
    }
    current = next;
    launch->kernel.thread->thread_idx = next->index;
    launch->kernel.thread->lane = next - warp_begin;
    mock_switch(from, next->stack_pointer);
}

void suspend(State state) {
    current->state = state;
    resume(current + 1, &current->stack_pointer);
}

void sync_block(int line) {
    current->barrier_line = line;
    suspend(State::AtBarrier);
}

const Exchange* exchange(const void* registers, unsigned bytes) {
    Exchange* all = filling;
    unsigned lane = current - warp_begin;
    if (bytes > 0) {
        memcpy(all->words[lane], registers, bytes);
    } else {
        checker::pass_warp_barrier();
    }
    all->lanes |= 1u << lane;
    suspend(State::AtWarpInstruction);
    return all;
}

[[noreturn]] void fiber_main() {
    launch->kernel.run(launch->arguments);
    suspend(State::Done);
    abort();
}

void start(unsigned thread) {
    static unsigned char* stacks[MAX_THREADS];
    // Staggered, so that the tops of the stacks do not share a cache set.
    if (!stacks[thread]) stacks[thread] = guarded(STACK_BYTES) - thread % 61 * 448;
    void** top = reinterpret_cast<void**>(stacks[thread]);
    top[-1] = nullptr;
    top[-2] = reinterpret_cast<void*>(fiber_main);
    fibers[thread].stack_pointer = top - 2 - SAVED_REGISTERS;
    fibers[thread].state = State::Ready;
}

// Runs a warp until each lane is at a barrier or done.
const char* run_warp() {
    for (;;) {
        filling = filling == exchanges ? exchanges + 1 : exchanges;
        filling->lanes = 0;
        resume(warp_begin, &scheduler);
        if (filling->lanes == 0) return nullptr;
        for (Fiber* lane = warp_begin; lane < warp_end; lane++) {
            if (lane->state == State::AtBarrier) return "a warp instruction waits for a lane that is at a barrier";
            if (lane->state == State::AtWarpInstruction) lane->state = State::Ready;
        }
    }
}

const char* run_block(unsigned threads, bool backwards) {
    for (unsigned thread = 0; thread < threads; thread++) start(thread);
    unsigned warps = (threads + WARP - 1) / WARP;
    for (;;) {
        for (unsigned warp = 0; warp < warps; warp++) {
            warp_begin = fibers + WARP * (backwards ? warps - 1 - warp : warp);
            warp_end = std::min(warp_begin + WARP, fibers + threads);
            if (const char* fault = run_warp()) return fault;
        }
        int line = 0;
        for (Fiber* fiber = fibers; fiber < fibers + threads; fiber++) {
            if (fiber->state == State::Done) continue;
            if (line != 0 && line != fiber->barrier_line) return "threads of a block wait at different barriers";
            line = fiber->barrier_line;
            fiber->state = State::Ready;
        }
        if (line == 0) return nullptr;
        checker::pass_barrier();
    }
}

Dim3 position(uint64_t index, Dim3 size) {
    return {unsigned(index % size.x), unsigned(index / size.x % size.y), unsigned(index / size.x / size.y)};
}

}  // namespace

const char* run(const Launch& next) {
    static unsigned char* const shared_end = guarded(MAX_SHARED_BYTES);
    // Every other launch runs its blocks and warps in reverse, so that a kernel cannot rely on their order.
    static bool backwards;
    backwards = !backwards;

    launch = &next;
    Thread& thread = *next.kernel.thread;
    unsigned char* shared = shared_end - (next.shared_bytes + 127) / 128 * 128;
    thread = {{}, {}, next.block, next.grid, 0, shared, next.shared_offsets, sync_block, exchange,
              checker::await_previous, checker::release_next, thread.block_serial};
    unsigned threads = next.block.x * next.block.y * next.block.z;
    for (unsigned index = 0; index < threads; index++) fibers[index].index = position(index, next.block);

    uint64_t blocks = uint64_t(next.grid.x) * next.grid.y * next.grid.z;
    for (uint64_t block = 0; block < blocks; block++) {
        thread.block_idx = position(backwards ? blocks - 1 - block : block, next.grid);
        thread.block_serial++;
        checker::begin_block();
        // Shared memory starts as NaNs.
        memset(shared, 0xFF, next.shared_bytes);
        if (next.cooperative) {
            if (const char* fault = run_block(threads, backwards)) return fault;
            continue;
        }
        for (unsigned index = 0; index < threads; index++) {
            thread.thread_idx = fibers[index].index;
            next.kernel.run(next.arguments);
        }
    }
    return nullptr;
}

}  // namespace mock
