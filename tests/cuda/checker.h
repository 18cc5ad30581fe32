// Checks every memory access of a kernel for races, bounds and alignment, whatever the order of its threads.
//
// gcc's sanitizers instrument the kernel, and this module supplies their hooks. Like `run`, it is not reentrant.
#pragma once

#include <cstdint>
#include <set>
#include <string>
#include <unordered_map>

#include "block.h"

namespace mock::checker {

// Whether MOCK_CUDA_CHECK is set. If not, the functions below find nothing.
bool is_on();

// The bytes of device memory that a kernel wrote: a bit for each, by its address divided by 64.
using Writes = std::unordered_map<uintptr_t, uint64_t>;

// How a launch overlaps its neighbors on the stream.
struct Order {
    // The writes that it may not read before it waits. Null unless it may start early.
    const Writes* previous;
    // Receives its own writes, unless null.
    Writes* own;
};

void begin_launch(const Launch& launch, Order order);

void begin_block();

// All threads of the block have reached a barrier.
void pass_barrier();

// The running thread has reached `__syncwarp`.
void pass_warp_barrier();

// The running thread has reached `griddepcontrol.wait`, or `griddepcontrol.launch_dependents`.
void await_previous();
void release_next();

// Returns what was found in the launch.
std::set<std::string> end_launch();

}  // namespace mock::checker
