// A mock of libnvrtc, of version NVRTC_MAJOR.NVRTC_MINOR. It checks the architecture and the includes, and leaves the
// compilation to the mock driver.
#include <algorithm>
#include <cstring>
#include <vector>

#include "common.h"

namespace {

enum Result { SUCCESS = 0, INVALID_OPTION = 5, COMPILATION = 6 };

struct Program {
    std::string source, log, ptx, cubin;
};

std::vector<int> architectures() {
    constexpr int version = 100 * NVRTC_MAJOR + NVRTC_MINOR;
    std::vector<int> all;
    if (version < 1300) all = {50, 52, 53, 60, 61, 62, 70, 72};
    all.insert(all.end(), {75, 80, 86, 87});
    if (version >= 1108) all.insert(all.end(), {89, 90});
    if (version >= 1208) all.insert(all.end(), {100, 120});
    return all;
}

// What follows `prefix` in `text`, or null.
const char* after(const char* text, const char* prefix) {
    return strncmp(text, prefix, strlen(prefix)) == 0 ? text + strlen(prefix) : nullptr;
}

// The first header of `source` that is in none of `folders`, or nothing.
std::string missing_header(const std::string& source, const std::vector<std::string>& folders) {
    for (size_t at = 0; (at = source.find("#include <", at)) != std::string::npos;) {
        at = source.find('<', at) + 1;
        std::string header = source.substr(at, source.find('>', at) - at);
        auto has_header = [&](const std::string& folder) { return mock::exists(folder + "/" + header); };
        if (std::none_of(folders.begin(), folders.end(), has_header)) return header;
    }
    return "";
}

Result size_of(const std::string& text, size_t* size) {
    *size = text.size() + 1;
    return SUCCESS;
}

Result copy(const std::string& text, char* to) {
    strcpy(to, text.c_str());
    return SUCCESS;
}

}  // namespace

EXPORT Result nvrtcVersion(int* major, int* minor) {
    *major = NVRTC_MAJOR;
    *minor = NVRTC_MINOR;
    return SUCCESS;
}

EXPORT Result nvrtcGetNumSupportedArchs(int* count) {
    *count = architectures().size();
    return SUCCESS;
}

EXPORT Result nvrtcGetSupportedArchs(int* all) {
    for (int architecture : architectures()) *all++ = architecture;
    return SUCCESS;
}

EXPORT Result nvrtcCreateProgram(Program** program, const char* source, const char*, int, const char**, const char**) {
    *program = new Program{source, "", "", ""};
    return SUCCESS;
}

EXPORT Result nvrtcDestroyProgram(Program** program) {
    delete *program;
    *program = nullptr;
    return SUCCESS;
}

EXPORT Result nvrtcCompileProgram(Program* program, int count, const char** options) {
    std::vector<int> supported = architectures();
    int architecture = supported.front();
    std::vector<std::string> folders;
    std::string source = program->source;
    for (const char** option = options; option < options + count; option++) {
        if (const char* name = after(*option, "--gpu-architecture=")) {
            architecture = atoi(name + strcspn(name, "0123456789"));
        }
        if (const char* folder = after(*option, "--include-path=")) folders.push_back(folder);
        if (strcmp(*option, "--fmad=false") == 0) source.insert(0, mock::UNFUSED);
    }
    if (std::find(supported.begin(), supported.end(), architecture) == supported.end()) {
        program->log = "nvrtc: error: invalid value for --gpu-architecture (-arch)\n";
        return INVALID_OPTION;
    }
    if (std::string header = missing_header(program->source, folders); !header.empty()) {
        program->log = "default_program(1): catastrophic error: cannot open source file \"" + header + "\"\n";
        return COMPILATION;
    }
    char header[64];
    snprintf(header, sizeof header, mock::PTX_HEADER, NVRTC_MAJOR, NVRTC_MINOR, architecture);
    program->ptx = header + source;
    // Machine code loads on every driver of its major version, like the PTX of that version's first release.
    snprintf(header, sizeof header, mock::PTX_HEADER, NVRTC_MAJOR, 0, architecture);
    program->cubin = header + source;
    return SUCCESS;
}

EXPORT Result nvrtcGetProgramLogSize(Program* program, size_t* size) { return size_of(program->log, size); }
EXPORT Result nvrtcGetProgramLog(Program* program, char* log) { return copy(program->log, log); }
EXPORT Result nvrtcGetPTXSize(Program* program, size_t* size) { return size_of(program->ptx, size); }
EXPORT Result nvrtcGetPTX(Program* program, char* ptx) { return copy(program->ptx, ptx); }
EXPORT Result nvrtcGetCUBINSize(Program* program, size_t* size) { return size_of(program->cubin, size); }
EXPORT Result nvrtcGetCUBIN(Program* program, char* cubin) { return copy(program->cubin, cubin); }

EXPORT const char* nvrtcGetErrorString(Result result) {
    if (result == SUCCESS) return "NVRTC_SUCCESS";
    return result == INVALID_OPTION ? "NVRTC_ERROR_INVALID_OPTION" : "NVRTC_ERROR_COMPILATION";
}
