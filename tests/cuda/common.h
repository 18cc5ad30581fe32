// Helpers of both mock libraries.
#pragma once

#include <unistd.h>

#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <string>

#define EXPORT extern "C" __attribute__((visibility("default")))

namespace mock {

// The mock's "PTX" is this line, with the version of NVRTC and the compute capability, followed by the CUDA C++.
constexpr const char* PTX_HEADER = "// mock PTX from NVRTC %d.%d for sm_%d\n";

// The next line, if the kernel was compiled with this option.
constexpr const char* UNFUSED = "// --fmad=false\n";

inline std::string setting(const char* name, const std::string& otherwise = "") {
    const char* value = getenv(name);
    return value ? value : otherwise;
}

inline bool exists(const std::string& path) { return access(path.c_str(), F_OK) == 0; }

// Writes a file that other processes see whole or not at all.
inline void publish(const std::string& path, const std::string& text) {
    std::string draft = path + "." + std::to_string(gettid());
    FILE* file = fopen(draft.c_str(), "w");
    if (!file || fputs(text.c_str(), file) < 0 || fclose(file) != 0 || rename(draft.c_str(), path.c_str()) != 0) {
        perror(("CUDA mock: " + path).c_str());
        abort();
    }
}

// Appends a line to the file that `variable` names.
inline void record(const std::string& event, const char* variable = "MOCK_CUDA_LOG") {
    std::string path = setting(variable);
    if (FILE* log = path.empty() ? nullptr : fopen(path.c_str(), "ae")) {
        fprintf(log, "%s\n", event.c_str());
        fclose(log);
    }
}

}  // namespace mock
