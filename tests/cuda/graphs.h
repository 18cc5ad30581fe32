// Graphs: the launches and uploads of a stream, captured and issued again later.
#pragma once

#include <functional>

#include "driver.h"

namespace mock {

// A launch or an upload whose arguments are saved.
struct Node {
    bool is_kernel;
    // Traces it, with `mark` among its fields, and queues it.
    std::function<Result(void* stream, const std::string& mark)> issue;
};

// Issues `node`, or adds it to the stream's capture.
Result submit(void* stream, Node node);

// Faults and spoils the capture if `stream` has one.
Result forbid_on_capturing_stream(const std::string& what, void* stream);

// The same if the calling thread has begun one, for calls that wait, allocate or free.
Result forbid_on_capturing_thread(const std::string& what);

}  // namespace mock
