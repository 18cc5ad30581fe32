// Checks every memory access of a kernel for races, bounds and alignment, whatever the order of its threads.
//
// gcc's sanitizers instrument the kernel, and this module supplies their hooks. Like `run`, it is not reentrant.
#pragma once

#include <set>
#include <string>

#include "block.h"

namespace mock::checker {

// Whether MOCK_CUDA_CHECK is set. If not, the functions below find nothing.
bool is_on();

void begin_launch(const Launch& launch);

void begin_block();

// All threads of the block have reached a barrier.
void pass_barrier();

// The running thread has reached `__syncwarp`.
void pass_warp_barrier();

// Returns what was found in the launch.
std::set<std::string> end_launch();

}  // namespace mock::checker
