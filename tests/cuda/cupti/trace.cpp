// Records every kernel and copy of a CUDA program, for tracer.py, which builds it. It adds a microsecond or two to a launch.
//
// The driver loads it from CUDA_INJECTION64_PATH. It writes `START END KIND SIZE THREADS NAME` lines to CUDA_TRACE_FILE, or to
// that name with `.PID` if the file exists. Times are in nanoseconds, and SIZE is a kernel's grid or a copy's bytes.
//
// CUPTI's records have a version in their name, so the build defines KERNEL_RECORD, MEMCPY_RECORD and MEMSET_RECORD.
#include <cupti.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <atomic>
#include <cinttypes>
#include <cstdio>
#include <cstdlib>
#include <string>
#include <thread>

namespace {

constexpr size_t BUFFER_BYTES = 4 << 20;
constexpr useconds_t TICK_US = 10'000;
// A killed program loses the records since the last flush.
constexpr int FLUSH_TICKS = 20;
constexpr int EXIT_TICKS_MAX = 500;

FILE *out;
// Forked children have no flushing thread.
std::atomic<pid_t> traced_process;
std::atomic<bool> is_exiting, is_flushed;

bool succeeded(CUptiResult result, const char *what) {
    if (result == CUPTI_SUCCESS) return true;
    const char *why = "unknown error";
    cuptiGetResultString(result, &why);
    fprintf(stderr, "tracer: cannot %s: %s\n", what, why);
    return false;
}

void write_copy(uint64_t start, uint64_t end, const char *kind, uint64_t bytes) {
    fprintf(out, "%" PRIu64 " %" PRIu64 " %s %" PRIu64 " 0 %s\n", start, end, kind, bytes, kind);
}

void write_record(const CUpti_Activity *record) {
    if (record->kind == CUPTI_ACTIVITY_KIND_CONCURRENT_KERNEL) {
        auto *k = reinterpret_cast<const KERNEL_RECORD *>(record);
        fprintf(out, "%" PRIu64 " %" PRIu64 " kernel %dx%dx%d %d %.120s\n", k->start, k->end, k->gridX, k->gridY, k->gridZ,
                k->blockX * k->blockY * k->blockZ, k->name ? k->name : "unnamed");
    } else if (record->kind == CUPTI_ACTIVITY_KIND_MEMCPY) {
        auto *c = reinterpret_cast<const MEMCPY_RECORD *>(record);
        const char *kind = c->copyKind == CUPTI_ACTIVITY_MEMCPY_KIND_HTOD   ? "upload"
                           : c->copyKind == CUPTI_ACTIVITY_MEMCPY_KIND_DTOH ? "download"
                                                                            : "copy";
        write_copy(c->start, c->end, kind, c->bytes);
    } else if (record->kind == CUPTI_ACTIVITY_KIND_MEMSET) {
        auto *s = reinterpret_cast<const MEMSET_RECORD *>(record);
        write_copy(s->start, s->end, "memset", s->bytes);
    }
}

void CUPTIAPI lend(uint8_t **buffer, size_t *size, size_t *records_max) {
    *buffer = static_cast<uint8_t *>(aligned_alloc(8, BUFFER_BYTES));
    *size = *buffer ? BUFFER_BYTES : 0;
    *records_max = 0;
}

void CUPTIAPI drain(CUcontext context, uint32_t stream, uint8_t *buffer, size_t, size_t filled) {
    CUpti_Activity *record = nullptr;
    while (cuptiActivityGetNextRecord(buffer, filled, &record) == CUPTI_SUCCESS) write_record(record);
    fflush(out);
    free(buffer);
    size_t dropped = 0;
    cuptiActivityGetNumDroppedRecords(context, stream, &dropped);
    if (dropped) fprintf(stderr, "tracer: CUPTI dropped %zu records\n", dropped);
}

// CUPTI's own periodic flush delivers only full buffers.
void keep_flushing() {
    for (uint64_t tick = 1; !is_exiting; tick++) {
        usleep(TICK_US);
        if (tick % FLUSH_TICKS == 0) cuptiActivityFlushAll(0);
    }
    cuptiActivityFlushAll(CUPTI_ACTIVITY_FLAG_FLUSH_FORCED);
    is_flushed = true;
}

// Leaves the flush to its thread, since the caller may be a signal handler, or the driver may hang.
void finish() {
    if (traced_process != getpid()) return;
    is_exiting = true;
    for (int tick = 0; tick < EXIT_TICKS_MAX && !is_flushed; tick++) usleep(TICK_US);
}

}  // namespace

// With LD_PRELOAD, these replace the exits that run no handlers.
extern "C" void _exit(int status) {
    finish();
    for (;;) syscall(SYS_exit_group, status);
}

extern "C" void _Exit(int status) noexcept { _exit(status); }

extern "C" int InitializeInjection() {
    if (out) return 1;
    const char *path = getenv("CUDA_TRACE_FILE");
    if (!path) path = "trace.txt";
    out = fopen(path, "wxe");
    if (!out) out = fopen((path + ("." + std::to_string(getpid()))).c_str(), "we");
    if (!out) {
        perror(path);
        return 1;
    }
    if (!succeeded(cuptiActivityRegisterCallbacks(lend, drain), "register its buffers")) return 1;
    succeeded(cuptiActivityEnable(CUPTI_ACTIVITY_KIND_CONCURRENT_KERNEL), "record kernels");
    succeeded(cuptiActivityEnable(CUPTI_ACTIVITY_KIND_MEMCPY), "record copies");
    succeeded(cuptiActivityEnable(CUPTI_ACTIVITY_KIND_MEMSET), "record memsets");
    traced_process = getpid();
    std::thread(keep_flushing).detach();
    atexit(finish);
    at_quick_exit(finish);
    return 1;
}
