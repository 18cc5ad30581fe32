#include "replay.h"

#include <sys/mman.h>
#include <sys/stat.h>

#include <algorithm>
#include <bitset>
#include <cstring>
#include <fstream>
#include <iterator>
#include <unordered_map>
#include <vector>

namespace mock {
namespace {

// The parameters of the kernel `route`, and a typical exponent of its fixed-point step.
constexpr int LOGITS = 0, ROUTES = 5, STEP = -22;
// Matrices start at multiples of QUAD in a copy. A mark is the eight bytes after the first quad, which may hold scales.
constexpr size_t QUAD = 16, MARKED_BYTES = 2 * QUAD;

struct Routes {
    ino_t inode = 0;
    timespec modified = {};
    std::vector<unsigned> experts;
    size_t next = 0;
};

struct Marks {
    struct Matrix {
        size_t index, bytes;
    };
    std::unordered_map<uint64_t, Matrix> matrices;
    // Rules out most words without a lookup.
    std::bitset<1 << 20> filter;

    Marks() {
        std::ifstream file(setting("MOCK_CUDA_MARKS"));
        for (uint64_t index = 0, mark, bytes; file >> mark >> bytes; index++) {
            matrices[mark] = {index, bytes};
            filter.set(mark % filter.size());
        }
    }

    const Matrix* find(const char* start) const {
        uint64_t mark;
        memcpy(&mark, start + QUAD, sizeof mark);
        if (!filter[mark % filter.size()]) return nullptr;
        auto found = matrices.find(mark);
        return found == matrices.end() ? nullptr : &found->second;
    }
};

// Never destroyed: the program's threads may still use the driver while it exits.
auto& routes = *new Routes;

// Drops the whole pages of a large buffer, which costs little if it is a cache that nothing has touched.
void zero(char* begin, size_t bytes) {
    if (bytes > 64 * PAGE) {
        size_t head = -reinterpret_cast<uintptr_t>(begin) % PAGE, whole = (bytes - head) / PAGE * PAGE;
        memset(begin, 0, head);
        // MADV_REMOVE applies to the pages of a file, which MADV_DONTNEED would leave as they are.
        bool is_removed = madvise(begin + head, whole, MADV_REMOVE) == 0;
        if (!is_removed && madvise(begin + head, whole, MADV_DONTNEED) != 0) abort();
        begin += head + whole;
        bytes -= head + whole;
    }
    memset(begin, 0, bytes);
}

// Writes the experts of each row with the shared one last, then their weights, then each row's step.
Result write_routes(unsigned* out, size_t rows, size_t slots, unsigned experts) {
    size_t top_k = slots - 1;
    if (routes.experts.empty() || routes.experts.size() % top_k != 0) {
        return fault(INVALID_VALUE, "replayed routes need " + std::to_string(top_k) + " experts for each row");
    }
    for (unsigned* row = out; row < out + rows * slots; row += slots) {
        std::generate_n(row, top_k, [] { return routes.experts[routes.next++ % routes.experts.size()]; });
        std::sort(row, row + top_k);
        if (row[top_k - 1] >= experts || std::adjacent_find(row, row + top_k) != row + top_k) {
            return fault(INVALID_VALUE, "a replayed route has an unknown or repeated expert");
        }
        row[top_k] = experts;
    }
    std::fill_n(out + rows * slots, rows * slots, __builtin_bit_cast(unsigned, 1.0f / top_k));
    std::fill_n(out + 2 * rows * slots, rows, STEP);
    return SUCCESS;
}

}  // namespace

bool is_replaying() {
    static const char* const path = getenv("MOCK_CUDA_REPLAY");
    struct stat status;
    if (!path || stat(path, &status) != 0) return false;
    if (status.st_ino != routes.inode || memcmp(&status.st_mtim, &routes.modified, sizeof(timespec)) != 0) {
        std::ifstream file(path);
        routes = {status.st_ino, status.st_mtim, {std::istream_iterator<unsigned>(file), {}}};
    }
    return true;
}

Result replay(const std::string& kernel, const Launch& launch) {
    const Signature& signature = launch.kernel.signature;
    if (signature.lengths_at < 0) return fault(INVALID_VALUE, kernel + " has no buffer lengths, which a replay needs");
    const char* info = static_cast<const char*>(launch.arguments[signature.count - 1]);
    const unsigned* words = reinterpret_cast<const unsigned*>(info + signature.lengths_at);
    if (kernel == "route") {
        size_t rows = launch.grid.x;
        unsigned* out = *static_cast<unsigned**>(launch.arguments[ROUTES]);
        return write_routes(out, rows, words[ROUTES] / rows / 2, words[LOGITS] / rows);
    }
    for (unsigned index = 0; index < signature.count; index++) {
        if (signature.parameters[index].is_output) zero(*static_cast<char**>(launch.arguments[index]), 4ul * words[index]);
    }
    return SUCCESS;
}

void copy_and_recognize(char* to, const char* from, size_t bytes, const std::string& prefix) {
    static const Marks& marks = *new Marks;
    size_t copied = 0;
    for (size_t at = 0; !marks.matrices.empty() && at + MARKED_BYTES <= bytes;) {
        const Marks::Matrix* matrix = marks.find(from + at);
        if (!matrix) {
            at += QUAD;
            continue;
        }
        trace(prefix + field("index", matrix->index));
        size_t end = std::min(at + std::max(matrix->bytes / QUAD * QUAD, MARKED_BYTES), bytes);
        if (is_replaying()) {
            memcpy(to + copied, from + copied, at + MARKED_BYTES - copied);
            copied = end;
        }
        at = end;
    }
    memcpy(to + copied, from + copied, bytes - copied);
}

}  // namespace mock
