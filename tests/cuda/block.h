// Runs the threads of a launch, one at a time.
#pragma once

#include "abi.h"

namespace mock {

constexpr unsigned MAX_THREADS = 1024;
constexpr unsigned MAX_SHARED_BYTES = 228 << 10;

struct Launch {
    Kernel kernel;
    // Whether the kernel has barriers or warp instructions. Without them, threads are plain calls.
    bool cooperative;
    Dim3 grid, block;
    unsigned shared_bytes;
    const unsigned* shared_offsets;
    void** arguments;
    // Whether the last buffer holds the shapes and strides of tensors.
    bool has_shapes;
};

// Returns null, or why the threads of a block cannot go on. Not reentrant.
const char* run(const Launch& launch);

}  // namespace mock
