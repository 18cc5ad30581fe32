// The mock driver's memory: host memory between guard pages, counted against each card's.
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <map>
#include <mutex>
#include <vector>

#include "graphs.h"
#include "replay.h"
#include "streams.h"

namespace mock {
namespace {

constexpr size_t ALIGNMENT = 512;
// So much of an allocation starts as NaNs. The rest is left untouched, because CubeCL allocates large pools.
constexpr size_t POISONED_BYTES = 8 << 20;

struct Allocation {
    int device;
    size_t bytes;
    char* mapping;
    size_t mapped_bytes, serial;
};

struct Pinned {
    size_t bytes, serial;
};

// Makes reserved pages usable. With MOCK_CUDA_BACKING they belong to an unnamed file, so that the kernel can evict them.
bool commit(char* pages, size_t bytes) {
    static const char* const folder = getenv("MOCK_CUDA_BACKING");
    if (!folder || bytes == 0) return mprotect(pages, bytes, PROT_READ | PROT_WRITE) == 0;
    int file = open(folder, O_TMPFILE | O_RDWR | O_CLOEXEC, 0600);
    if (file < 0) return false;
    bool is_mapped = ftruncate(file, bytes) == 0 &&
                     mmap(pages, bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, file, 0) != MAP_FAILED;
    close(file);
    return is_mapped;
}

std::mutex mutex;
// Never destroyed: the program's threads may still use the driver while it exits.
auto& allocations = *new std::map<const char*, Allocation>;
auto& pinned = *new std::map<const char*, Pinned>;
size_t used[MAX_DEVICES], peak[MAX_DEVICES], serials;

size_t round_up(size_t bytes, size_t unit) { return (bytes + unit - 1) / unit * unit; }

Result check_range(const char* begin, size_t bytes) {
    std::lock_guard lock(mutex);
    auto found = allocations.upper_bound(begin);
    if (bytes == 0) return SUCCESS;
    if (found-- != allocations.begin() && begin + bytes <= found->first + found->second.bytes) {
        return check_device(found->second.device, "copied memory");
    }
    return fault(INVALID_VALUE, "a copy of " + std::to_string(bytes) + " bytes leaves its allocation");
}

// The serial number of the buffer that has all these bytes, or 0.
template <class Buffers>
size_t serial_in(const Buffers& buffers, const char* begin, size_t bytes = 1) {
    std::lock_guard lock(mutex);
    auto found = buffers.upper_bound(begin);
    if (found == buffers.begin()) return 0;
    --found;
    return begin + bytes <= found->first + found->second.bytes ? found->second.serial : 0;
}

bool is_pinned(const char* pointer) { return serial_in(pinned, pointer); }

Result check_copy(const char* device, const char* host, size_t bytes) {
    if (is_pinned(host) && !serial_in(pinned, host, bytes)) {
        return fault(INVALID_VALUE, "a copy leaves its pinned buffer");
    }
    return check_range(device, bytes);
}

// As on a card, pageable memory is read during the call, and pinned memory when the copy runs.
Result upload(char* to, const char* from, size_t bytes, void* stream) {
    if (Result result = check_copy(to, from, bytes)) return result;
    std::vector<char> staged(from, is_pinned(from) ? from : from + bytes);
    enqueue(stream, [=, staged = std::move(staged), prefix = "matrix upload" + stream_field(stream)] {
        copy_and_recognize(to, staged.empty() ? from : staged.data(), bytes, prefix);
        return SUCCESS;
    });
    return SUCCESS;
}

// A download to pageable memory blocks.
Result download(char* to, const char* from, size_t bytes, void* stream) {
    if (Result result = check_copy(from, to, bytes)) return result;
    enqueue(stream, [=, prefix = "matrix download" + stream_field(stream)] {
        copy_and_recognize(to, from, bytes, prefix);
        return SUCCESS;
    });
    return is_pinned(to) ? SUCCESS : await_stream(stream);
}

// For the copies that cannot be captured.
Result begin_copy(const std::string& direction, size_t bytes, void* stream) {
    if (Result result = check_stream(stream)) return result;
    std::string what = direction == "upload" ? "a pageable or pitched upload" : "a download";
    if (Result result = forbid_on_capturing_stream(what, stream)) return result;
    trace(direction + field("bytes", bytes) + stream_field(stream));
    return SUCCESS;
}

// One side of CUDA_MEMCPY2D.
struct Side {
    size_t x_bytes, y;
    enum { HOST = 1, DEVICE = 2 } type;
    char *host, *device;
    void* array;
    size_t pitch;

    char* row(size_t index) const { return (type == HOST ? host : device) + (y + index) * pitch + x_bytes; }
};

struct Copy2D {
    Side from, to;
    size_t width_bytes, height;
};

}  // namespace

Result check_pointer(const char* pointer, const std::string& what) {
    std::lock_guard lock(mutex);
    auto found = allocations.upper_bound(pointer);
    if (found-- == allocations.begin() || pointer > found->first + found->second.bytes) return SUCCESS;
    return check_device(found->second.device, what);
}

size_t serial_of(const char* pointer) { return std::max(serial_in(allocations, pointer), serial_in(pinned, pointer)); }

std::map<const char*, const char*> device_mappings() {
    std::lock_guard lock(mutex);
    std::map<const char*, const char*> ends;
    for (const auto& [begin, allocation] : allocations) {
        ends[allocation.mapping] = allocation.mapping + allocation.mapped_bytes;
    }
    return ends;
}

EXPORT Result cuMemGetInfo_v2(size_t* free, size_t* total) {
    calls++;
    if (!has_context()) return INVALID_CONTEXT;
    std::lock_guard lock(mutex);
    int device = current_device();
    *free = card(device).reported_bytes - used[device];
    *total = card(device).total_bytes;
    return SUCCESS;
}

EXPORT Result cuMemAllocAsync(char** pointer, size_t bytes, void* stream) {
    calls++;
    if (Result result = check_stream(stream)) return result;
    if (Result result = forbid_on_capturing_stream("an allocation", stream)) return result;
    if (Result result = forbid_on_capturing_thread("an allocation")) return result;
    std::lock_guard lock(mutex);
    int device = current_device();
    size_t aligned = round_up(bytes, ALIGNMENT), paged = round_up(bytes, PAGE);
    if (bytes > card(device).free_bytes - used[device]) {
        record("oom " + std::to_string(bytes));
        return OUT_OF_MEMORY;
    }
    void* all = mmap(nullptr, paged + 2 * PAGE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    char* mapping = static_cast<char*>(all);
    if (all == MAP_FAILED || !commit(mapping + PAGE, paged)) {
        return fault(OUT_OF_MEMORY, std::string("the host cannot provide device memory: ") + strerror(errno));
    }
    *pointer = mapping + PAGE + paged - aligned;
    memset(*pointer, 0xFF, std::min(bytes, POISONED_BYTES));
    allocations[*pointer] = {device, bytes, mapping, paged + 2 * PAGE, ++serials};
    used[device] += bytes;
    trace("allocate" + field("bytes", bytes));
    if (used[device] > peak[device]) {
        peak[device] = used[device];
        record("peak " + std::to_string(peak[device]) + " cuda:" + std::to_string(device));
    }
    return SUCCESS;
}

EXPORT Result cuMemAlloc_v2(char** pointer, size_t bytes) {
    if (bytes == 0) return INVALID_VALUE;
    return cuMemAllocAsync(pointer, bytes, nullptr);
}

EXPORT Result cuMemFree_v2(char* pointer) {
    calls++;
    if (Result result = forbid_on_capturing_thread("freeing")) return result;
    finish_all();
    std::lock_guard lock(mutex);
    auto found = allocations.find(pointer);
    if (found == allocations.end()) return fault(INVALID_VALUE, "memory is freed that is not allocated");
    if (Result result = check_device(found->second.device, "freed memory")) return result;
    munmap(found->second.mapping, found->second.mapped_bytes);
    used[found->second.device] -= found->second.bytes;
    trace("free" + field("bytes", found->second.bytes));
    allocations.erase(found);
    return SUCCESS;
}

EXPORT Result cuMemFreeAsync(char* pointer, void*) { return cuMemFree_v2(pointer); }

EXPORT Result cuMemAllocHost_v2(void** pointer, size_t bytes) {
    calls++;
    if (!has_context()) return INVALID_CONTEXT;
    if (Result result = forbid_on_capturing_thread("an allocation")) return result;
    if (posix_memalign(pointer, PAGE, bytes) != 0) return OUT_OF_MEMORY;
    std::lock_guard lock(mutex);
    pinned[static_cast<char*>(*pointer)] = {bytes, ++serials};
    trace("pin" + field("bytes", bytes));
    return SUCCESS;
}

EXPORT Result cuMemHostAlloc(void** pointer, size_t bytes, unsigned) { return cuMemAllocHost_v2(pointer, bytes); }

EXPORT Result cuMemFreeHost(char* pointer) {
    calls++;
    if (Result result = forbid_on_capturing_thread("freeing")) return result;
    finish_all();
    std::lock_guard lock(mutex);
    if (!pinned.erase(pointer)) return fault(INVALID_VALUE, "memory is freed that is not pinned");
    free(pointer);
    return SUCCESS;
}

EXPORT Result cuMemcpyHtoDAsync_v2(char* to, const char* from, size_t bytes, void* stream) {
    calls++;
    if (!is_pinned(from)) {
        if (Result result = begin_copy("upload", bytes, stream)) return result;
        return upload(to, from, bytes, stream);
    }
    if (Result result = check_stream(stream)) return result;
    auto issue = [=, target = serial_of(to), source = serial_of(from)](void* stream, const std::string& mark) {
        if (serial_of(to) != target || serial_of(from) != source) return fault(INVALID_VALUE, "a copy of freed memory");
        trace("upload" + field("bytes", bytes) + stream_field(stream) + mark);
        return upload(to, from, bytes, stream);
    };
    return submit(stream, {false, issue});
}

EXPORT Result cuMemcpyDtoHAsync_v2(char* to, const char* from, size_t bytes, void* stream) {
    calls++;
    if (Result result = begin_copy("download", bytes, stream)) return result;
    return download(to, from, bytes, stream);
}

EXPORT Result cuMemcpy2DAsync_v2(const Copy2D* rows, void* stream) {
    calls++;
    const auto& [from, to, width, height] = *rows;
    if (width > from.pitch || width > to.pitch) return fault(INVALID_VALUE, "a row is wider than its pitch");
    bool is_upload = to.type == Side::DEVICE;
    if (Result result = begin_copy(is_upload ? "upload" : "download", width * height, stream)) return result;
    for (size_t row = 0; row < height; row++) {
        if (Result result = (is_upload ? upload : download)(to.row(row), from.row(row), width, stream)) return result;
    }
    return SUCCESS;
}

}  // namespace mock
