// The mock driver's streams and events.
#include "streams.h"

#include <algorithm>
#include <deque>
#include <memory>
#include <mutex>
#include <utility>

#include "graphs.h"

namespace mock {
namespace {

struct Stream {
    int device;
    size_t id;
    std::deque<std::function<Result()>> queued = {};
    // Counts of work since the stream's creation: what has run, and what a query has found unfinished.
    size_t done = 0, polled = 0;
    Result error = SUCCESS;
    bool has_kernels = false, is_destroyed = false;
    // Of the last piece of work, while that is a queued kernel.
    std::weak_ptr<checker::Writes> last_writes = {};

    size_t end() const { return done + queued.size(); }
};

// The first `position` pieces of work of a stream.
struct Event {
    Stream* stream;
    size_t position;
};

std::mutex mutex;

// Starts with each device's default stream. Never destroyed, because events outlive their streams.
auto& streams = *[] {
    auto* all = new std::deque<Stream>;
    for (int device = 0; device < MAX_DEVICES; device++) all->push_back({device, all->size()});
    return all;
}();

// These three need the mutex.
Stream& resolve(void* stream) { return stream ? *static_cast<Stream*>(stream) : streams[current_device()]; }

Event end_of(void* stream) { return {&resolve(stream), resolve(stream).end()}; }

Result finish(Event event) {
    Stream& stream = *event.stream;
    while (stream.done < event.position) {
        if (Result result = stream.queued.front()()) stream.error = result;
        stream.queued.pop_front();
        stream.done++;
    }
    return is_lost[stream.device] ? LAUNCH_FAILED : stream.error;
}

Event now(void* stream) {
    std::lock_guard lock(mutex);
    return end_of(stream);
}

// Runs `body` under the mutex, as a call that blocks its thread.
Result block(const std::function<Result()>& body) {
    if (is_hung()) hang();
    std::lock_guard lock(mutex);
    return body();
}

// Whether MOCK_CUDA_HOLD keeps `event` from completing.
bool is_held(Event event) {
    static const char* const path = getenv("MOCK_CUDA_HOLD");
    std::lock_guard lock(mutex);
    bool held = path && !event.stream->has_kernels && event.stream->done < event.position && exists(path);
    if (held) trace("held" + stream_field(event.stream));
    return held;
}

Result synchronize(Event event) {
    if (Result result = forbid_on_capturing_thread("a sync")) return result;
    trace("sync" + stream_field(event.stream) + field("calls", calls));
    while (is_held(event)) usleep(10'000);
    return block([&] { return finish(event); });
}

// The first query finds queued work unfinished, and the next one runs it.
Result poll(Event event) {
    if (Result result = forbid_on_capturing_thread("a query")) return result;
    if (is_hung() || is_held(event)) return NOT_READY;
    std::lock_guard lock(mutex);
    if (event.position <= std::max(event.stream->done, event.stream->polled)) return finish(event);
    event.stream->polled = event.position;
    return NOT_READY;
}

}  // namespace

void enqueue(void* stream, std::function<Result()> work) {
    std::lock_guard lock(mutex);
    resolve(stream).last_writes.reset();
    resolve(stream).queued.push_back(std::move(work));
}

void enqueue_kernel(void* stream, std::function<Result(const checker::Writes&, checker::Writes&)> work) {
    std::lock_guard lock(mutex);
    auto own = std::make_shared<checker::Writes>(), previous = resolve(stream).last_writes.lock();
    if (!previous) previous = std::make_shared<checker::Writes>();
    resolve(stream).has_kernels = true;
    resolve(stream).last_writes = own;
    resolve(stream).queued.push_back([=, work = std::move(work)] { return work(*previous, *own); });
}

Result await_stream(void* stream) {
    return block([&] { return finish(end_of(stream)); });
}

void finish_all() {
    std::lock_guard lock(mutex);
    for (Stream& stream : streams) finish(end_of(&stream));
}

std::string stream_field(void* stream) {
    return field("stream", stream ? static_cast<Stream*>(stream)->id : current_device());
}

Result check_stream(void* stream) {
    if (!stream) return has_context() ? SUCCESS : INVALID_CONTEXT;
    if (static_cast<Stream*>(stream)->is_destroyed) return fault(INVALID_VALUE, "a destroyed stream is used");
    return check_device(static_cast<Stream*>(stream)->device, "a stream or event");
}

EXPORT Result cuCtxSynchronize() {
    calls++;
    if (!has_context()) return INVALID_CONTEXT;
    trace("sync" + stream_field(nullptr) + field("calls", calls));
    return block([] {
        Result worst = SUCCESS;
        for (Stream& stream : streams) {
            if (stream.device != current_device()) continue;
            worst = std::max({worst, forbid_on_capturing_stream("a sync", &stream), finish(end_of(&stream))});
        }
        return worst;
    });
}

EXPORT Result cuStreamCreate(void** stream, unsigned) {
    calls++;
    if (!has_context()) return INVALID_CONTEXT;
    std::lock_guard lock(mutex);
    streams.push_back({current_device(), streams.size()});
    *stream = &streams.back();
    return SUCCESS;
}

EXPORT Result cuStreamDestroy_v2(Stream* stream) {
    calls++;
    if (!stream || std::exchange(stream->is_destroyed, true)) return fault(INVALID_VALUE, "a destroyed stream is used");
    return forbid_on_capturing_stream("a stream's destruction", stream);
}

EXPORT Result cuStreamWaitEvent(void* stream, void* event, unsigned) {
    calls++;
    if (Result result = check_stream(stream)) return result;
    if (Result result = forbid_on_capturing_stream("a wait for an event", stream)) return result;
    enqueue(stream, [recorded = *static_cast<Event*>(event)] { return finish(recorded); });
    return SUCCESS;
}

EXPORT Result cuStreamQuery(void* stream) {
    calls++;
    if (Result result = forbid_on_capturing_stream("a query", stream)) return result;
    return stream || has_context() ? poll(now(stream)) : INVALID_CONTEXT;
}

EXPORT Result cuStreamSynchronize(void* stream) {
    calls++;
    if (Result result = forbid_on_capturing_stream("a sync", stream)) return result;
    return stream || has_context() ? synchronize(now(stream)) : INVALID_CONTEXT;
}

EXPORT Result cuEventCreate(void** event, unsigned) {
    calls++;
    if (!has_context()) return INVALID_CONTEXT;
    *event = new Event{now(nullptr).stream, 0};
    return SUCCESS;
}

EXPORT Result cuEventDestroy_v2(void* event) {
    calls++;
    delete static_cast<Event*>(event);
    return SUCCESS;
}

EXPORT Result cuEventRecord(void* event, void* stream) {
    calls++;
    if (Result result = check_device(static_cast<Event*>(event)->stream->device, "a stream or event")) return result;
    if (Result result = forbid_on_capturing_stream("an event's record", stream)) return result;
    if (Result result = check_stream(stream)) return result;
    *static_cast<Event*>(event) = now(stream);
    return SUCCESS;
}

EXPORT Result cuEventQuery(void* event) {
    calls++;
    return poll(*static_cast<Event*>(event));
}

EXPORT Result cuEventSynchronize(void* event) {
    calls++;
    return synchronize(*static_cast<Event*>(event));
}

}  // namespace mock
