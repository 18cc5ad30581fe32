// What the parts of the mock driver share.
#pragma once

#include <atomic>
#include <map>

#include "common.h"

namespace mock {

// The driver's error codes that the mock returns.
#define MOCK_ERRORS(X)                  \
    X(INVALID_VALUE, 1)                 \
    X(OUT_OF_MEMORY, 2)                 \
    X(NOT_INITIALIZED, 3)               \
    X(NO_DEVICE, 100)                   \
    X(INVALID_DEVICE, 101)              \
    X(INVALID_CONTEXT, 201)             \
    X(NO_BINARY_FOR_GPU, 209)           \
    X(INVALID_PTX, 218)                 \
    X(UNSUPPORTED_PTX_VERSION, 222)     \
    X(ILLEGAL_STATE, 401)               \
    X(NOT_FOUND, 500)                   \
    X(NOT_READY, 600)                   \
    X(LAUNCH_FAILED, 719)               \
    X(NOT_SUPPORTED, 801)               \
    X(STREAM_CAPTURE_UNSUPPORTED, 900)  \
    X(STREAM_CAPTURE_INVALIDATED, 901)  \
    X(STREAM_CAPTURE_WRONG_THREAD, 908)

#define MOCK_ENUMERATOR(name, code) name = code,
enum Result { SUCCESS = 0, MOCK_ERRORS(MOCK_ENUMERATOR) };

constexpr int MAX_DEVICES = 16;
constexpr size_t PAGE = 4096;

// Set once MOCK_CUDA_LOSE has struck a device. Its launches and waits then fail.
inline std::atomic<bool> is_lost[MAX_DEVICES];

// Calls of the driver so far, on all threads. Each exported function counts itself, or calls one helper that does.
inline std::atomic<size_t> calls;

// A card that the environment describes.
struct Card {
    int capability, integrated;
    // As cuDriverGetVersion reports it: 12090 is 12.9.
    int driver;
    size_t total_bytes, free_bytes;
    // What the driver claims is free, as if another program took the difference afterwards.
    size_t reported_bytes;
    // Most shared memory of a block.
    int shared_bytes;
};

const Card& card(int device);

// Whether the calling thread has a current context.
bool has_context();

// The device of that context.
int current_device();

// Faults unless `what`, which belongs to `device`, is used while that device's context is current. A card would allow some
// such uses, but coel never means to make one.
Result check_device(int device, const std::string& what);

// The same for a stream. Null is the current device's default stream.
Result check_stream(void* stream);

// The same for the allocation that `pointer` points into, if there is one.
Result check_pointer(const char* pointer, const std::string& what);

// The serial number of that allocation or pinned buffer, or 0. It tells whether memory was freed in the meantime.
size_t serial_of(const char* pointer);

// The end of each allocation by its start, both with their guard pages.
std::map<const char*, const char*> device_mappings();

inline std::string field(const char* name, size_t value) {
    return std::string(" ") + name + "=" + std::to_string(value);
}

// Notes a launch, a copy, an allocation or a wait.
inline void trace(const std::string& call) { record(call + field("thread", gettid()), "MOCK_CUDA_TRACE"); }

// Counts a launch for MOCK_CUDA_HANG.
void count_launch();

// Whether waits no longer return.
bool is_hung();

[[noreturn]] void hang();

// Reports an error of the program under test, which must not pass unnoticed if the program recovers.
Result fault(Result result, const std::string& why);

}  // namespace mock
