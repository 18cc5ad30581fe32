// The textual rewrites that the macros of device.h cannot do.
#include "translate.h"

#include <algorithm>
#include <cstdio>
#include <cstring>

namespace mock {
namespace {

using Lines = std::vector<std::string>;

bool contains(const std::string& text, const char* part) { return text.find(part) != std::string::npos; }

// Replaces each stretch of `text` from `first` through the next `last`.
void replace(std::string& text, const std::string& first, const std::string& last, const std::string& with) {
    for (size_t at = 0; (at = text.find(first, at)) != std::string::npos; at += with.size()) {
        text.replace(at, text.find(last, at) + last.size() - at, with);
    }
}

// The position of the parenthesis that closes the one at `open`.
size_t closing(const std::string& text, size_t open) {
    for (int depth = 0;; open++) {
        depth += (text.at(open) == '(') - (text.at(open) == ')');
        if (depth == 0) return open;
    }
}

// Turns each `asm("INSTRUCTION ..." : "+r"(a) : "r"(b), ...);`, volatile or not, into `function(a, b, ...);`.
void replace_instruction(std::string& text, const std::string& instruction, const std::string& function) {
    for (size_t at = 0; (at = text.find("(\"" + instruction, at)) != std::string::npos;) {
        size_t end = closing(text, at);
        std::string operands;
        for (size_t open = at; (open = text.find("\"(", open)) < end;) {
            open += strlen("\"(");
            operands += (operands.empty() ? "" : ", ") + text.substr(open, closing(text, open - 1) - open);
        }
        at = text.rfind("asm", at);
        text.replace(at, end - at, function + "(" + operands);
    }
}

// The instructions of attention.h.
void replace_attention_instructions(std::string& text) {
    replace_instruction(text, "mma.sync.aligned.m16n8k16.row.col.f32.f16.f16.f32 ", "mock::mma_f16");
    replace_instruction(text, "ldmatrix.sync.aligned.m8n8.x4.shared.b16 ", "mock::load_matrices<false>");
    replace_instruction(text, "ldmatrix.sync.aligned.m8n8.x4.trans.shared.b16 ", "mock::load_matrices<true>");
    replace_instruction(text, "cp.async.cg.shared.global [%0], [%1], 16;", "mock::start_copy");
    replace_instruction(text, "cp.async.wait_all;", "mock::finish_copies");
    replace_instruction(text, "cp.async.commit_group;", "mock::commit_copies");
    replace_instruction(text, "cp.async.wait_group %0;", "mock::finish_groups");
    for (std::string pending : {"0", "1", "2", "3", "4", "5", "6", "7"}) {
        replace_instruction(text, "cp.async.wait_group " + pending + ";", "mock::finish_groups<" + pending + ">");
    }
    replace_instruction(text, "cvt.rn.f16x2.f32 %0, %1, %2;", "mock::pack_halves");
    replace_instruction(text, "ex2.approx.ftz.f32 %0, %0;", "mock::exp2");
}

Lines code_lines(const std::string& text) {
    Lines lines;
    for (size_t begin = 0, end; (end = text.find('\n', begin)) != std::string::npos; begin = end + 1) {
        if (end > begin && text.compare(begin, 2, "//") != 0) lines.push_back(text.substr(begin, end - begin));
    }
    return lines;
}

constexpr const char* SHARED = "dynamic_shared_mem[";

// Whether a line declares shared memory, or a variable without a value such as `uint32 l_mut_4;`.
bool is_declaration(const std::string& line) {
    size_t space = line.find(' ');
    if (contains(line, SHARED)) return true;
    bool two_words = space != std::string::npos && space == line.rfind(' ');
    return two_words && line.compare(space, 3, " l_") == 0 && line.back() == ';';
}

void sort_declarations(Lines& lines) {
    for (auto begin = lines.begin(); begin != lines.end();) {
        auto end = std::find_if_not(begin, lines.end(), is_declaration);
        std::sort(begin, end);
        begin = std::find_if(end, lines.end(), is_declaration);
    }
}

std::vector<unsigned> extract_shared_offsets(Lines& lines) {
    std::vector<unsigned> offsets;
    for (std::string& line : lines) {
        size_t at = line.find(SHARED);
        if (at == std::string::npos) continue;
        std::string lookup = "mock::thread.shared[mock::thread.shared_offsets[" + std::to_string(offsets.size()) + "]]";
        offsets.push_back(std::stoul(line.substr(at + strlen(SHARED))));
        replace(line, SHARED, "]", lookup);
    }
    return offsets;
}

// Ignores the order of the lines before the kernel, which define its types.
std::string fingerprint(const Lines& lines) {
    size_t types = 0;
    std::string kernel;
    for (const std::string& line : lines) {
        if (kernel.empty() && !contains(line, "__global__")) {
            types += std::hash<std::string>()(line);
        } else {
            kernel += line + "\n";
        }
    }
    char text[17];
    snprintf(text, sizeof text, "%016zx", types + std::hash<std::string>()(kernel));
    return text;
}

}  // namespace

Translation translate(std::string source, const std::string& kernel, int capability) {
    bool cooperative = contains(source, "__sync") || contains(source, "_sync(") || contains(source, ".sync.");
    replace(source, "#include <", ">", "");
    replace(source, "extern __shared__", "[];", "");
    // burn generates each kernel for several block sizes, which differ in nothing else.
    replace(source, "__launch_bounds__(", ")", "");
    replace_instruction(source, "{.reg .b16 low, high; mov.b32 {low, high}, %0; cvt.f32.f16 ", "mock::convert_half");
    replace_instruction(source, "dp4a.s32.s32 %0, %1, %2, %0;", "mock::dp4a<signed char>");
    replace_instruction(source, "prmt.b32 %0, %0, %1, %2;", "mock::permute");
    replace_instruction(source, "prefetch.global.L2 [%0];", "mock::prefetch");
    replace_instruction(source, "griddepcontrol.wait;", "mock::thread.await_previous");
    replace_instruction(source, "griddepcontrol.launch_dependents;", "mock::thread.release_next");
    if (capability >= 80) {
        std::string instruction = "asm volatile(\"mma.sync.aligned.m16n8k32.row.col.s32.";
        std::string operands = "({reg_a_0, reg_a_1, reg_a_2, reg_a_3, reg_b_0, reg_b_1}, "
                               "{reg_c_0, reg_c_1, reg_c_2, reg_c_3}, {&reg_d_0, &reg_d_1, &reg_d_2, &reg_d_3});";
        replace(source, instruction + "u8.s8.s32\"", "));", "mock::mma<unsigned char>" + operands);
        replace(source, instruction + "s8.s8.s32\"", "));", "mock::mma<signed char>" + operands);
        std::string in_place = "mma.sync.aligned.m16n8k32.row.col.s32.";
        replace_instruction(source, in_place + "u8.s8.s32 ", "mock::mma_into<unsigned char>");
        replace_instruction(source, in_place + "s8.s8.s32 ", "mock::mma_into<signed char>");
        replace_attention_instructions(source);
    } else {
        // The host's compiler does not define `__CUDA_ARCH__`.
        const std::string before_ampere = "defined(__CUDA_ARCH__) && __CUDA_ARCH__ < 800";
        replace(source, before_ampere, before_ampere, "1");
    }
    Lines lines = code_lines(source + "\nMOCK_EXPORT(" + kernel + ")\n");
    sort_declarations(lines);
    std::vector<unsigned> shared_offsets = extract_shared_offsets(lines);
    std::string text;
    for (const std::string& line : lines) text += line + "\n";
    return {text, fingerprint(lines), shared_offsets, cooperative};
}

}  // namespace mock
