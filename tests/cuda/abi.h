// What the mock driver and a compiled kernel share. Includes nothing, because kernels see it.
#pragma once

namespace mock {

constexpr unsigned WARP = 32;

struct Dim3 {
    unsigned x, y, z;
};

// The registers that each lane of a warp passes to a collective instruction.
struct Exchange {
    unsigned words[WARP][6];
    // One bit for each lane that took part.
    unsigned lanes;
};

// The running thread. The driver updates it before it resumes one.
struct Thread {
    Dim3 thread_idx, block_idx, block_dim, grid_dim;
    unsigned lane;
    // The block's shared memory, and where the kernel's arrays start in it.
    unsigned char* shared;
    const unsigned* shared_offsets;
    // Waits for all running threads of the block. They must pass the same line.
    void (*sync_block)(int line);
    // Waits for all running lanes of the warp, and returns what each of them passed. Only a call without registers,
    // which is `__syncwarp`, orders their accesses to memory.
    const Exchange* (*exchange)(const void* registers, unsigned bytes);
    // `griddepcontrol.wait` and `griddepcontrol.launch_dependents`, which matter only to the checker.
    void (*await_previous)(), (*release_next)();
    // Counts the blocks of all launches.
    unsigned long block_serial;
};

struct Parameter {
    unsigned bytes;
    bool is_pointer, is_output;
    // The size of what a pointer points to.
    unsigned element_bytes;
};

struct Signature {
    unsigned count;
    Parameter parameters[64];
    // The offset of the buffers' lengths in the last parameter, or -1 if it has none.
    int lengths_at;
};

// The one symbol that a compiled kernel exports.
struct Kernel {
    Thread* thread;
    void (*run)(void** arguments);
    Signature signature;
};

}  // namespace mock
