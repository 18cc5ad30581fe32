#include "graphs.h"

#include <algorithm>
#include <mutex>
#include <vector>

#include "streams.h"

namespace mock {
namespace {

struct Graph {
    int device;
    // The thread that captures it.
    pid_t thread;
    std::vector<Node> nodes = {};
    bool is_spoiled = false;
};

// A handle is a number that is never used again, so that the use of a destroyed graph is noticed.
using Graphs = std::map<size_t, Graph>;

std::mutex mutex;
size_t handles;
// Never destroyed: the program's threads may still use the driver while it exits.
auto& captures = *new std::map<void*, Graph>;
auto &graphs = *new Graphs, &executables = *new Graphs;

Result spoil(Graph& graph, const std::string& what) {
    graph.is_spoiled = true;
    return fault(STREAM_CAPTURE_UNSUPPORTED, what + " during a capture");
}

Result unknown_graph() { return fault(INVALID_VALUE, "a graph is used that does not exist"); }

Result destroy(Graphs& all, size_t handle) {
    calls++;
    std::lock_guard lock(mutex);
    return all.erase(handle) ? SUCCESS : unknown_graph();
}

// Drops the last kernel but one, or the only one.
void drop_kernel(std::vector<Node>& nodes) {
    std::vector<size_t> kernels;
    for (size_t index = 0; index < nodes.size(); index++) {
        if (nodes[index].is_kernel) kernels.push_back(index);
    }
    if (!kernels.empty()) nodes.erase(nodes.begin() + kernels[std::max<size_t>(kernels.size(), 2) - 2]);
}

}  // namespace

Result submit(void* stream, Node node) {
    if (std::lock_guard lock(mutex); captures.count(stream)) {
        Graph& graph = captures.at(stream);
        graph.nodes.push_back(std::move(node));
        return graph.is_spoiled ? STREAM_CAPTURE_INVALIDATED : SUCCESS;
    }
    return node.issue(stream, "");
}

Result forbid_on_capturing_stream(const std::string& what, void* stream) {
    std::lock_guard lock(mutex);
    return captures.count(stream) ? spoil(captures.at(stream), what) : SUCCESS;
}

Result forbid_on_capturing_thread(const std::string& what) {
    std::lock_guard lock(mutex);
    for (auto& [stream, graph] : captures) {
        if (graph.thread == gettid()) return spoil(graph, what);
    }
    return SUCCESS;
}

EXPORT Result cuStreamBeginCapture_v2(void* stream, int mode) {
    calls++;
    constexpr int THREAD_LOCAL = 1;
    if (Result result = check_stream(stream)) return result;
    if (!stream) return fault(STREAM_CAPTURE_UNSUPPORTED, "the default stream cannot be captured");
    if (mode != THREAD_LOCAL) return fault(INVALID_VALUE, "only thread-local captures are mocked");
    std::lock_guard lock(mutex);
    bool is_new = captures.emplace(stream, Graph{current_device(), gettid()}).second;
    return is_new ? SUCCESS : fault(ILLEGAL_STATE, "a capture begins during a capture");
}

EXPORT Result cuStreamEndCapture(void* stream, size_t* handle) {
    calls++;
    *handle = 0;
    std::lock_guard lock(mutex);
    auto capture = captures.extract(stream);
    if (!capture) return fault(ILLEGAL_STATE, "a capture ends that has not begun");
    Graph& graph = capture.mapped();
    if (graph.thread != gettid()) return fault(STREAM_CAPTURE_WRONG_THREAD, "a capture ends on another thread");
    if (graph.is_spoiled) return STREAM_CAPTURE_INVALIDATED;
    graphs.emplace(*handle = ++handles, std::move(graph));
    return SUCCESS;
}

EXPORT Result cuGraphInstantiateWithFlags(size_t* executable, size_t handle, unsigned long long) {
    calls++;
    std::lock_guard lock(mutex);
    if (!graphs.count(handle)) return unknown_graph();
    Graph graph = graphs.at(handle);
    if (Result result = check_device(graph.device, "a graph")) return result;
    if (setting("MOCK_CUDA_GRAPHS") == "fail") return OUT_OF_MEMORY;
    if (setting("MOCK_CUDA_GRAPHS") == "wrong") drop_kernel(graph.nodes);
    trace("instantiate" + field("nodes", graph.nodes.size()));
    executables.emplace(*executable = ++handles, std::move(graph));
    return SUCCESS;
}

EXPORT Result cuGraphDestroy(size_t handle) { return destroy(graphs, handle); }
EXPORT Result cuGraphExecDestroy(size_t executable) { return destroy(executables, executable); }

EXPORT Result cuGraphLaunch(size_t executable, void* stream) {
    calls++;
    if (Result result = check_stream(stream)) return result;
    if (Result result = forbid_on_capturing_stream("a graph's launch", stream)) return result;
    std::unique_lock lock(mutex);
    if (!executables.count(executable)) return unknown_graph();
    Graph graph = executables.at(executable);
    lock.unlock();
    if (Result result = check_device(graph.device, "a graph")) return result;
    trace("graph" + field("nodes", graph.nodes.size()) + stream_field(stream) + field("calls", calls));
    for (const Node& node : graph.nodes) {
        if (Result result = node.issue(stream, field("graph", 1))) return result;
    }
    return SUCCESS;
}

}  // namespace mock
