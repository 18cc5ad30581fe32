// A mock of libcuda: devices and contexts.
#include "driver.h"

#include <algorithm>
#include <array>
#include <atomic>
#include <cstring>
#include <vector>

namespace mock {
namespace {

std::atomic<bool> initialized;
std::atomic<long> launches;
// A context has no state but its device.
char handles[MAX_DEVICES];
thread_local std::vector<void*> contexts;

// A setting is one number for all devices, or a comma-separated list whose last number holds for the rest.
int number(const char* name, int otherwise, int device) {
    std::string text = setting(name, std::to_string(otherwise));
    for (; device > 0; device--) text.erase(0, text.find(',') + 1);
    return std::stoi(text);
}

int devices() {
    static const int count = std::min(number("MOCK_CUDA_DEVICES", 1, 0), MAX_DEVICES);
    return count;
}

int device_of(void* handle) { return static_cast<char*>(handle) - handles; }

Card read_card(int device) {
    Card card;
    card.capability = number("MOCK_CUDA_CAPABILITY", 89, device);
    card.integrated = number("MOCK_CUDA_INTEGRATED", 0, device);
    int major = 0, minor = 0;
    sscanf(setting("MOCK_CUDA_DRIVER", "12.9").c_str(), "%d.%d", &major, &minor);
    card.driver = 1000 * major + 10 * minor;
    int total = number("MOCK_CUDA_TOTAL_MIB", 8192, device);
    card.total_bytes = size_t(total) << 20;
    int free = number("MOCK_CUDA_FREE_MIB", total, device);
    card.free_bytes = size_t(free) << 20;
    card.reported_bytes = size_t(std::max(free, number("MOCK_CUDA_REPORTED_MIB", free, device))) << 20;
    int capability = card.capability;
    card.shared_bytes = (capability < 70 ? 48 : capability < 80 ? 64 : capability == 90 ? 227 : 99) << 10;
    return card;
}

// Answers a question about a device.
template <class T>
Result answer(int device, T* to, T value) {
    calls++;
    if (!initialized) return NOT_INITIALIZED;
    if (device < 0 || device >= devices()) return INVALID_DEVICE;
    *to = value;
    return SUCCESS;
}

}  // namespace

const Card& card(int device) {
    static const auto cards = [] {
        std::array<Card, MAX_DEVICES> cards;
        for (int each = 0; each < MAX_DEVICES; each++) cards[each] = read_card(each);
        return cards;
    }();
    // Callers report a device that does not exist.
    return cards[std::clamp(device, 0, MAX_DEVICES - 1)];
}

bool has_context() { return !contexts.empty(); }

int current_device() { return device_of(contexts.back()); }

Result check_device(int device, const std::string& what) {
    if (!has_context()) return fault(INVALID_CONTEXT, what + " is used without a context");
    if (device == current_device()) return SUCCESS;
    std::string owner = std::to_string(device), user = std::to_string(current_device());
    return fault(INVALID_VALUE, what + " of device " + owner + " is used on device " + user);
}

void count_launch() { launches++; }

[[noreturn]] void hang() {
    record("hang");
    for (;;) pause();
}

bool is_hung() {
    static const std::string when = setting("MOCK_CUDA_HANG");
    long after;
    return sscanf(when.c_str(), "sync:%ld", &after) == 1 && launches >= after;
}

Result fault(Result result, const std::string& why) {
    fprintf(stderr, "CUDA mock: %s\n", why.c_str());
    record("fault " + why);
    return result;
}

EXPORT Result cuInit(unsigned) {
    calls++;
    if (setting("MOCK_CUDA_HANG") == "init") hang();
    initialized = devices() > 0;
    return initialized ? SUCCESS : NO_DEVICE;
}

EXPORT Result cuDriverGetVersion(int* version) {
    calls++;
    *version = card(0).driver;
    return SUCCESS;
}

// The real NVRTC calls this in any libcuda that it finds.
EXPORT Result cuGetExportTable(const void**, const void*) {
    calls++;
    return NOT_SUPPORTED;
}

EXPORT Result cuGetErrorName(Result result, const char** name) {
    calls++;
#define MOCK_CASE(error, code) case error: *name = "CUDA_ERROR_" #error; return SUCCESS;
    switch (result) {
        case SUCCESS: *name = "CUDA_SUCCESS"; return SUCCESS;
        MOCK_ERRORS(MOCK_CASE)
    }
    return INVALID_VALUE;
}

EXPORT Result cuGetErrorString(Result result, const char** text) { return cuGetErrorName(result, text); }

EXPORT Result cuDeviceGetCount(int* count) { return answer(0, count, devices()); }
EXPORT Result cuDeviceGet(int* device, int ordinal) { return answer(ordinal, device, ordinal); }

EXPORT Result cuDeviceTotalMem_v2(size_t* bytes, int device) { return answer(device, bytes, card(device).total_bytes); }

EXPORT Result cuDeviceGetName(char* name, int length, int device) {
    // A faulty card is another card, to which the cached verdicts on a healthy one do not apply.
    std::string text = "Mock GPU";
    for (const char* variable : {"MOCK_CUDA_CORRUPT", "MOCK_CUDA_FAIL", "MOCK_CUDA_LOSE", "MOCK_CUDA_GRAPHS"}) {
        if (!setting(variable).empty()) text += std::string(" ") + variable + "=" + setting(variable);
    }
    snprintf(name, length, "%s", text.c_str());
    return answer(device, &device, device);
}

EXPORT Result cuDeviceComputeCapability(int* major, int* minor, int device) {
    *minor = card(device).capability % 10;
    return answer(device, major, card(device).capability / 10);
}

EXPORT Result cuDeviceGetAttribute(int* value, int attribute, int device) {
    switch (attribute) {
        case 1:  // threads of a block, in all and along x and y
        case 2:
        case 3: return answer(device, value, 1024);
        case 4: return answer(device, value, 64);         // threads along z
        case 5: return answer(device, value, INT32_MAX);  // blocks along x, y and z
        case 6:
        case 7: return answer(device, value, 65535);
        case 10: return answer(device, value, 32);  // warp size
        case 16: return answer(device, value, number("MOCK_CUDA_PROCESSORS", 8, device));
        case 18: return answer(device, value, card(device).integrated);
        case 36: return answer(device, value, 7'000'000);  // memory clock in kHz
        case 37: return answer(device, value, 192);        // width of the memory bus in bits
        case 75: return answer(device, value, card(device).capability / 10);
        case 76: return answer(device, value, card(device).capability % 10);
        case 97: return answer(device, value, card(device).shared_bytes);
        default: return fault(INVALID_VALUE, "device attribute " + std::to_string(attribute) + " is not mocked");
    }
}

EXPORT Result cuDevicePrimaryCtxRetain(void** context, int device) {
    return answer<void*>(device, context, handles + device);
}

EXPORT Result cuDevicePrimaryCtxRelease_v2(int device) { return answer(device, &device, device); }

EXPORT Result cuCtxGetCurrent(void** context) {
    calls++;
    *context = has_context() ? contexts.back() : nullptr;
    return SUCCESS;
}

EXPORT Result cuCtxSetCurrent(void* context) {
    calls++;
    if (has_context()) contexts.pop_back();
    if (context) contexts.push_back(context);
    return SUCCESS;
}

EXPORT Result cuCtxPushCurrent_v2(void* context) {
    calls++;
    if (!context) return INVALID_CONTEXT;
    contexts.push_back(context);
    return SUCCESS;
}

EXPORT Result cuCtxPopCurrent_v2(void** context) {
    calls++;
    if (!has_context()) return INVALID_CONTEXT;
    if (context) *context = contexts.back();
    contexts.pop_back();
    return SUCCESS;
}

}  // namespace mock
