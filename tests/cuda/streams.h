// Streams whose work runs as late as CUDA allows, so that a missing wait changes a result.
#pragma once

#include <functional>

#include "checker.h"
#include "driver.h"

namespace mock {

// Queues `work`, which runs once something awaits it. No two pieces of work run at the same time.
void enqueue(void* stream, std::function<Result()> work);

// The same for a kernel. MOCK_CUDA_HOLD stalls only streams that never had one.
//
// `work` adds its writes to `own`. `previous` has those of the kernel directly before it, unless that has been awaited.
void enqueue_kernel(void* stream, std::function<Result(const checker::Writes& previous, checker::Writes& own)> work);

// Runs the queued work of a stream, for a call that blocks.
Result await_stream(void* stream);

// Runs all queued work, before memory is freed.
void finish_all();

// The trace's field for a stream.
std::string stream_field(void* stream);

}  // namespace mock
