#include "checker.h"

#include <sys/mman.h>

#include <algorithm>
#include <bitset>
#include <cstring>
#include <utility>
#include <vector>

#include "driver.h"

namespace mock::checker {
namespace {

constexpr size_t WORD = 4;
// Shared memory is followed by so many bytes of padding at most, and then by a guard page.
constexpr size_t SHARED_PADDING = 128;
// In place of a block, a warp or a lane: more than one.
constexpr uint32_t SEVERAL_BLOCKS = UINT32_MAX;
constexpr uint8_t SEVERAL = UINT8_MAX;

// Who accessed a word, and between which barriers.
struct Access {
    uint32_t block, barriers, warp_barriers;
    uint8_t warp, lane;
    // One bit for each byte of the word. Zero if there was no access.
    uint8_t bytes;
};

// The last write of a word, and its reads since the last barrier.
struct History {
    Access write, reads;
};

// Shared memory, or the buffer of an argument.
struct Region {
    std::string name;
    const char* begin;
    size_t bytes;
    // One for each word. Null if the region is read-only.
    History* histories;

    bool contains(const char* at, size_t size) const { return at >= begin && at + size <= begin + bytes; }
    bool overlaps(const Region& other) const {
        return std::max(begin, other.begin) < std::min(begin + bytes, other.begin + other.bytes);
    }
    size_t history_bytes() const { return (bytes / WORD + 1) * sizeof(History); }
};

// A write that races with an earlier one. That is harmless if it leaves the value as it was.
struct Overwrite {
    const Region* region;
    const char* at;
    std::string before;
};

struct Check {
    const Thread& thread;
    Region shared;
    Order order;
    // The threads of a block, and those that have not yet waited for the previous kernel although they must.
    std::bitset<MAX_THREADS> threads, early = {};
    bool has_waited = false;
    std::vector<Region> arguments = {};
    // Whether the length of every argument is known.
    bool has_lengths = false;
    std::map<const char*, const char*> mappings = device_mappings();
    uint32_t warp_barriers[MAX_THREADS] = {};
    Overwrite overwrite = {};
    std::set<std::string> findings = {};
};

// This thread's running launch, or null. Other threads may be loading kernels, which also calls the hooks.
__attribute__((tls_model("initial-exec"))) thread_local Check* check;
// These count through all launches, so that shared memory's histories need no clearing.
uint32_t blocks, barriers;
History shared_histories[MAX_SHARED_BYTES / WORD];

void report(const std::string& finding) { check->findings.insert(finding); }

unsigned running_thread() {
    const Thread& thread = check->thread;
    return thread.thread_idx.x + thread.block_dim.x * (thread.thread_idx.y + thread.block_dim.y * thread.thread_idx.z);
}

// Whether two threads access the same byte without a barrier between them. Each block has its own shared memory.
bool races(const Access& earlier, const Access& now, bool is_shared) {
    if (!(earlier.bytes & now.bytes)) return false;
    if (earlier.block != now.block) return !is_shared;
    if (earlier.barriers != now.barriers) return false;
    if (earlier.warp != now.warp) return true;
    return earlier.warp_barriers == now.warp_barriers && earlier.lane != now.lane;
}

void add_read(Access& reads, const Access& now, bool is_shared) {
    if (reads.bytes && !is_shared && reads.block != now.block) {
        reads.block = SEVERAL_BLOCKS;
    } else if (!reads.bytes || reads.barriers != now.barriers) {
        reads = now;
    } else if (reads.warp != now.warp) {
        reads.warp = SEVERAL;
    } else if (reads.warp_barriers != now.warp_barriers) {
        reads.warp_barriers = now.warp_barriers;
        reads.lane = now.lane;
    } else if (reads.lane != now.lane) {
        reads.lane = SEVERAL;
    }
    reads.bytes |= now.bytes;
}

// A hook runs before its write, so the value is compared only before the next write, or when the block ends.
void judge_overwrite() {
    Overwrite& last = check->overwrite;
    if (last.region && memcmp(last.at, last.before.data(), last.before.size()) != 0) {
        report("a write races with a write in " + last.region->name);
    }
    last.region = nullptr;
}

void check_races(const Region& region, const char* at, size_t size, bool is_write) {
    bool is_shared = &region == &check->shared;
    unsigned thread = running_thread();
    size_t offset = at - region.begin;
    uint8_t bytes = size >= WORD ? 0xF : ((1 << size) - 1) << offset % WORD;
    uint8_t warp = thread / WARP;
    uint8_t lane = thread % WARP;
    Access now = {blocks, barriers, check->warp_barriers[thread], warp, lane, bytes};
    if (is_write) judge_overwrite();
    for (size_t word = offset / WORD; word * WORD < offset + size; word++) {
        History& history = region.histories[word];
        if (is_write) {
            if (races(history.write, now, is_shared)) check->overwrite = {&region, at, std::string(at, size)};
            if (races(history.reads, now, is_shared)) report("a write races with a read in " + region.name);
            history.write = now;
        } else {
            if (races(history.write, now, is_shared)) report("a write races with a read in " + region.name);
            add_read(history.reads, now, is_shared);
        }
    }
}

bool is_device_memory(const char* at) {
    auto after = check->mappings.upper_bound(at);
    return after != check->mappings.begin() && at < std::prev(after)->second;
}

void check_order(const char* at, size_t size, bool is_write) {
    auto [previous, own] = check->order;
    bool is_early = previous && check->early[running_thread()];
    if (!(is_early || (is_write && own)) || !is_device_memory(at)) return;
    if (is_early && is_write) report("a write before griddepcontrol.wait");
    for (uintptr_t byte = uintptr_t(at); byte < uintptr_t(at) + size; byte++) {
        if (is_write) {
            (*own)[byte / 64] |= 1ul << byte % 64;
        } else if (auto found = previous->find(byte / 64); found != previous->end() && found->second >> byte % 64 & 1) {
            report("a read of the previous kernel's output before griddepcontrol.wait");
        }
    }
}

void check_access(const char* at, size_t size, bool is_write) {
    if (!check) return;
    const Region& shared = check->shared;
    if (shared.contains(at, size)) return check_races(shared, at, size, is_write);
    check_order(at, size, is_write);
    for (const Region& argument : check->arguments) {
        if (!argument.contains(at, size)) continue;
        if (argument.histories) return check_races(argument, at, size, is_write);
        if (!is_write) return;
    }
    if (size_t(at - shared.begin + SHARED_PADDING) < shared.bytes + 2 * SHARED_PADDING) {
        report("an access outside shared memory");
    } else if (check->has_lengths && is_device_memory(at)) {
        report(is_write ? "a write outside every output" : "a read outside every argument");
    }
}

// Zeroed pages, of which only those in use take memory.
History* map_histories(size_t bytes) {
    void* pages = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (pages == MAP_FAILED) abort();
    return static_cast<History*>(pages);
}

void find_arguments(const Launch& launch) {
    const Signature& signature = launch.kernel.signature;
    if (signature.lengths_at < 0) return;
    const char* info = static_cast<const char*>(launch.arguments[signature.count - 1]);
    const unsigned* lengths = reinterpret_cast<const unsigned*>(info + signature.lengths_at);
    check->has_lengths = !launch.has_shapes;
    // The last parameter has the lengths. The one before it may have the shapes of tensors, and no known length.
    for (unsigned index = 0; index + 1 + launch.has_shapes < signature.count; index++) {
        const Parameter& parameter = signature.parameters[index];
        if (!parameter.is_pointer) continue;
        const char* begin = *static_cast<const char**>(launch.arguments[index]);
        size_t bytes = size_t(lengths[index]) * parameter.element_bytes;
        Region argument = {"argument " + std::to_string(index), begin, bytes, nullptr};
        if (parameter.is_output) argument.histories = map_histories(argument.history_bytes());
        check->arguments.push_back(argument);
    }
}

// Arguments are `__restrict__`, and a card reads the read-only ones through a cache that does not see writes.
void check_overlaps() {
    for (const Region& output : check->arguments) {
        for (const Region& other : check->arguments) {
            if (output.histories && &output != &other && output.overlaps(other)) {
                report("the output in " + output.name + " overlaps " + other.name);
            }
        }
    }
}

// The start of what the undefined behavior sanitizer passes to a hook.
struct Location {
    const char* file;
    unsigned line;
};

void report_at(const Location& location, const std::string& finding) {
    report(finding + " at " + location.file + ":" + std::to_string(location.line));
}

}  // namespace

bool is_on() {
    static const bool is_set = setting("MOCK_CUDA_CHECK") == "1";
    return is_set;
}

void begin_launch(const Launch& launch, Order order) {
    if (!is_on()) return;
    Region shared = {"shared memory", nullptr, launch.shared_bytes, shared_histories};
    auto threads = ~std::bitset<MAX_THREADS>() >> (MAX_THREADS - launch.block.x * launch.block.y * launch.block.z);
    check = new Check{*launch.kernel.thread, shared, order, threads};
    find_arguments(launch);
    check_overlaps();
}

void begin_block() {
    if (!check) return;
    judge_overwrite();
    if (check->order.previous) check->early = check->threads;
    check->shared.begin = reinterpret_cast<const char*>(check->thread.shared);
    std::fill_n(check->warp_barriers, MAX_THREADS, 0);
    blocks++;
    barriers++;
}

void pass_barrier() { barriers++; }

void pass_warp_barrier() {
    if (check) check->warp_barriers[running_thread()]++;
}

void await_previous() {
    if (!check) return;
    check->early.reset(running_thread());
    check->has_waited = true;
}

// The next kernel could then overlap the previous one too, against which it is not checked.
void release_next() {
    if (check && check->early[running_thread()]) report("griddepcontrol.launch_dependents before griddepcontrol.wait");
}

std::set<std::string> end_launch() {
    if (!check) return {};
    judge_overwrite();
    // The next kernel waits only for this one, which must therefore outlast the previous.
    if (check->order.previous && !check->has_waited) report("no thread reaches griddepcontrol.wait");
    for (const Region& argument : check->arguments) {
        if (argument.histories) munmap(argument.histories, argument.history_bytes());
    }
    std::set<std::string> findings = std::move(check->findings);
    delete std::exchange(check, nullptr);
    return findings;
}

#define MOCK_HOOKS(suffix, parameters, size)                                      \
    EXPORT void __tsan_read##suffix parameters { check_access(at, size, false); } \
    EXPORT void __tsan_write##suffix parameters { check_access(at, size, true); }

MOCK_HOOKS(1, (const char* at), 1)
MOCK_HOOKS(2, (const char* at), 2)
MOCK_HOOKS(4, (const char* at), 4)
MOCK_HOOKS(8, (const char* at), 8)
MOCK_HOOKS(16, (const char* at), 16)
MOCK_HOOKS(_range, (const char* at, size_t size), size)
EXPORT void __tsan_init() {}

EXPORT void __ubsan_handle_type_mismatch_v1(const Location* at) { report_at(*at, "a misaligned access"); }
EXPORT void __ubsan_handle_out_of_bounds(const Location* at) { report_at(*at, "an index outside a local array"); }
EXPORT void __ubsan_handle_shift_out_of_bounds(const Location* at) { report_at(*at, "a shift out of range"); }

}  // namespace mock::checker
