// The mock driver's kernels: compiled with g++ into shared libraries, cached by their source, and launched.
#include <dlfcn.h>
#include <signal.h>

#include <cstring>
#include <mutex>

#include "block.h"
#include "checker.h"
#include "graphs.h"
#include "replay.h"
#include "streams.h"
#include "translate.h"

namespace mock {
namespace {

// CubeCL reinterprets values through references, and narrows in braces.
constexpr const char* COMPILE =
    "gcc -x c++ -std=c++17 -c -mfma -mf16c -fno-math-errno -fwrapv "
    "-fno-strict-aliasing -fno-exceptions -fno-asynchronous-unwind-tables -w -Wno-narrowing -fmax-errors=5 -pipe "
    "-fPIC -fvisibility=hidden -include \"$MOCK_CUDA_HOME/device.h\"";
constexpr const char* PLAIN = " -O1 -fexpensive-optimizations";
// More optimization would move or drop accesses before they are instrumented.
constexpr const char* CHECKED =
    " -Og -fsanitize=thread,alignment,bounds,shift-exponent --param tsan-instrument-func-entry-exit=0";
// A step of its own, so that the sanitizers' hooks are the driver's and not gcc's.
constexpr const char* LINK = "gcc -shared -nostartfiles";
constexpr const char* LIBRARIES = " \"$MOCK_CUDA_HOME/driver/libcuda.so.1\" -lm";

struct Module {
    // The capability is the one that it was compiled for.
    int device, capability;
    std::string source, compiler;
};

struct Function {
    int device;
    std::string name;
    Kernel kernel;
    bool cooperative;
    // Kernels without floats move data or sort it, so a replay runs them.
    bool has_floats;
    bool has_shapes;
    std::vector<unsigned> shared_offsets;
    // From `__launch_bounds__`.
    unsigned max_threads;
    // A launch that needs more shared memory than this has to ask first.
    unsigned shared_bytes = 48 << 10;
};

// CUlaunchAttribute
struct Attribute {
    enum { PROGRAMMATIC_STREAM_SERIALIZATION = 6 };
    int id;
    alignas(8) int value[16];
};

// CUlaunchConfig
struct Config {
    Dim3 grid, block;
    unsigned shared_bytes;
    void* stream;
    const Attribute* attributes;
    unsigned attribute_count;
};

bool is_named(const char* variable, const std::string& name) {
    std::string prefix = setting(variable);
    return prefix == "*" || (!prefix.empty() && name.rfind(prefix, 0) == 0);
}

bool is_corrupt(const std::string& name) { return is_named("MOCK_CUDA_CORRUPT", name); }

// The compiled kernel, or null.
const Kernel* compile(const Translation& translation, const std::string& name, bool fuses) {
    std::string id = translation.fingerprint + (is_corrupt(name) ? "-corrupt" : "") + (fuses ? "" : "-unfused");
    if (checker::is_on()) id += "-checked";
    std::string stem = setting("MOCK_CUDA_HOME") + "/kernels/" + id, library = stem + ".so";
    if (!exists(library)) {
        publish(stem + ".cpp", translation.text);
        std::string file = "\"$MOCK_CUDA_HOME\"/kernels/" + id, draft = file + ".$$.so";
        std::string object = file + ".$$.o";
        std::string command = std::string(COMPILE) + (checker::is_on() ? CHECKED : PLAIN);
        command += fuses ? " -ffp-contract=fast" : " -ffp-contract=off";
        command += (is_corrupt(name) ? " -DMOCK_CORRUPT " : " ") + file + ".cpp -o " + object;
        command += std::string(" && ") + LINK + " " + object + LIBRARIES + " -o " + draft;
        command += " && rm " + object + " && mv " + draft + " " + file + ".so";
        if (system(command.c_str()) != 0) return nullptr;
    }
    void* handle = dlopen(library.c_str(), RTLD_NOW);
    return handle ? static_cast<const Kernel*>(dlsym(handle, "mock_kernel")) : nullptr;
}

const Function* volatile running;
struct sigaction previous[NSIG];

// Names the kernel that crashed. The instruction then runs again, and raises its signal for the previous handler.
void on_crash(int signal, siginfo_t* info, void*) {
    // Rust's signal stack is too small for stdio.
    if (const Function* function = running) {
        const char* cause = signal == SIGSEGV ? ": invalid memory access\n" : ": arithmetic or instruction fault\n";
        if (signal == SIGSEGV && info->si_code == SI_KERNEL) cause = ": misaligned or wild address\n";
        for (const char* part : {"CUDA mock: ", function->name.c_str(), cause}) {
            if (write(STDERR_FILENO, part, strlen(part)) < 0) break;
        }
    }
    sigaction(signal, &previous[signal], nullptr);
}

void watch_for_crashes() {
    struct sigaction action = {};
    action.sa_sigaction = on_crash;
    action.sa_flags = SA_ONSTACK | SA_SIGINFO;
    for (int signal : {SIGSEGV, SIGFPE, SIGILL}) sigaction(signal, &action, &previous[signal]);
}

bool fits(Dim3 size, Dim3 most) { return size.x - 1 < most.x && size.y - 1 < most.y && size.z - 1 < most.z; }

// The bytes of each argument.
using Arguments = std::vector<std::vector<char>>;

Result execute(const Function& function, const Config& config, Arguments& arguments, checker::Order order) {
    static std::once_flag watching;
    std::call_once(watching, watch_for_crashes);
    std::vector<void*> pointers;
    for (auto& argument : arguments) pointers.push_back(argument.data());
    Launch launch = {function.kernel, function.cooperative, config.grid, config.block, config.shared_bytes,
                     function.shared_offsets.data(), pointers.data(), function.has_shapes};
    if (function.has_floats && is_replaying()) return replay(function.name, launch);
    running = &function;
    checker::begin_launch(launch, order);
    const char* stuck = run(launch);
    std::set<std::string> findings = checker::end_launch();
    running = nullptr;
    if (stuck) findings.insert(stuck);
    for (const std::string& finding : findings) fault(LAUNCH_FAILED, function.name + ": " + finding);
    return findings.empty() ? SUCCESS : LAUNCH_FAILED;
}

Result launch(const Function* function, const Config& config, void** arguments, bool starts_early) {
    auto [x, y, z] = config.block;
    if (!fits(config.grid, {INT32_MAX, 65535, 65535}) || !fits(config.block, {1024, 1024, 64}) ||
        x * y * z > function->max_threads || config.shared_bytes > function->shared_bytes) {
        return fault(INVALID_VALUE, function->name + ": a launch beyond the card's limits or its launch bounds");
    }
    if (Result result = check_device(function->device, "the kernel " + function->name)) return result;
    if (Result result = check_stream(config.stream)) return result;
    Arguments saved;
    std::map<const char*, size_t> serials;
    for (unsigned index = 0; index < function->kernel.signature.count; index++) {
        const Parameter& parameter = function->kernel.signature.parameters[index];
        const char* argument = static_cast<const char*>(arguments[index]);
        saved.emplace_back(argument, argument + parameter.bytes);
        if (!parameter.is_pointer) continue;
        const char* pointer = *static_cast<const char**>(arguments[index]);
        if (Result result = check_pointer(pointer, function->name + ": an argument")) return result;
        if (size_t serial = serial_of(pointer)) serials[pointer] = serial;
    }
    auto issue = [=](void* stream, const std::string& mark) {
        for (auto [pointer, serial] : serials) {
            if (serial_of(pointer) != serial) return fault(INVALID_VALUE, function->name + ": an argument was freed");
        }
        size_t blocks = size_t(config.grid.x) * config.grid.y * config.grid.z;
        trace("launch " + function->name + stream_field(stream) + field("blocks", blocks) +
              (starts_early ? field("early", 1) : "") + mark + field("calls", calls));
        count_launch();
        if (is_named("MOCK_CUDA_LOSE", function->name)) is_lost[function->device] = true;
        if (is_lost[function->device] || is_named("MOCK_CUDA_FAIL", function->name)) return LAUNCH_FAILED;
        enqueue_kernel(stream, [=, saved = saved](const checker::Writes& previous, checker::Writes& own) mutable {
            bool has_early_launches = card(function->device).capability >= 90;
            checker::Order order = {starts_early ? &previous : nullptr, has_early_launches ? &own : nullptr};
            return execute(*function, config, saved, order);
        });
        return SUCCESS;
    };
    return submit(config.stream, {true, issue});
}

}  // namespace

EXPORT Result cuModuleLoadData(Module** module, const char* ptx) {
    calls++;
    if (!has_context()) return INVALID_CONTEXT;
    int device = current_device(), major, minor, capability;
    if (sscanf(ptx, PTX_HEADER, &major, &minor, &capability) != 3) return fault(INVALID_PTX, "PTX of another compiler");
    if (1000 * major + 10 * minor > card(device).driver) return UNSUPPORTED_PTX_VERSION;
    if (capability > card(device).capability) return NO_BINARY_FOR_GPU;
    std::string compiler = std::to_string(major) + "." + std::to_string(minor);
    *module = new Module{device, capability, strchr(ptx, '\n') + 1, compiler};
    return SUCCESS;
}

EXPORT Result cuModuleUnload(Module* module) {
    calls++;
    delete module;
    return SUCCESS;
}

EXPORT Result cuModuleGetFunction(Function** function, Module* module, const char* name) {
    calls++;
    const std::string& source = module->source;
    if (source.find(name) == std::string::npos) return NOT_FOUND;
    if (module->capability < 90 && source.find("griddepcontrol.") != std::string::npos) {
        return fault(INVALID_PTX, std::string(name) + ": griddepcontrol needs sm_90");
    }
    int capability = card(module->device).capability;
    Translation translation = translate(source, name, capability);
    std::string architecture = "sm_" + std::to_string(capability);
    record("module " + std::string(name) + " " + architecture + " nvrtc " + module->compiler);
    if (std::string folder = setting("MOCK_CUDA_SOURCES"); !folder.empty()) {
        publish(folder + "/" + name + "." + translation.fingerprint + "." + architecture + ".cu", source);
    }
    const Kernel* kernel = compile(translation, name, source.rfind(UNFUSED, 0) != 0);
    if (!kernel) return fault(INVALID_PTX, std::string(name) + " does not compile with the mock's device.h");
    bool has_floats = translation.text.find("float", translation.text.find("__global__")) != std::string::npos;
    bool has_shapes = source.find("dynamic_meta") != std::string::npos;
    unsigned max_threads = MAX_THREADS;
    if (const char* bounds = strstr(source.c_str(), "__launch_bounds__(")) sscanf(bounds, "%*[^(](%u", &max_threads);
    *function = new Function{module->device, name, *kernel, translation.cooperative, has_floats, has_shapes,
                             translation.shared_offsets, std::min(max_threads, MAX_THREADS)};
    return SUCCESS;
}

EXPORT Result cuFuncSetAttribute(Function* function, int attribute, int value) {
    calls++;
    constexpr int MAX_DYNAMIC_SHARED_SIZE_BYTES = 8;
    if (attribute != MAX_DYNAMIC_SHARED_SIZE_BYTES || value > card(function->device).shared_bytes) {
        return fault(INVALID_VALUE, function->name + ": an attribute that the card does not support");
    }
    function->shared_bytes = value;
    return SUCCESS;
}

EXPORT Result cuLaunchKernel(Function* function, unsigned grid_x, unsigned grid_y, unsigned grid_z, unsigned block_x,
                             unsigned block_y, unsigned block_z, unsigned shared_bytes, void* stream, void** arguments,
                             void**) {
    calls++;
    Config config = {{grid_x, grid_y, grid_z}, {block_x, block_y, block_z}, shared_bytes, stream, nullptr, 0};
    return launch(function, config, arguments, false);
}

EXPORT Result cuLaunchKernelEx(const Config* config, Function* function, void** arguments, void**) {
    calls++;
    const Card& own = card(function->device);
    if (own.driver < 11080) return fault(NOT_SUPPORTED, "cuLaunchKernelEx needs a driver for CUDA 11.8");
    bool starts_early = false;
    for (unsigned index = 0; index < config->attribute_count; index++) {
        const Attribute& attribute = config->attributes[index];
        if (attribute.id != Attribute::PROGRAMMATIC_STREAM_SERIALIZATION) {
            return fault(INVALID_VALUE, "launch attribute " + std::to_string(attribute.id) + " is not mocked");
        }
        starts_early = attribute.value[0];
    }
    if (starts_early && (own.capability < 90 || own.driver < 12030)) {
        return fault(NOT_SUPPORTED, function->name + ": an early launch needs sm_90 and a driver for CUDA 12.3");
    }
    return launch(function, *config, arguments, starts_early);
}

}  // namespace mock
