// Writes the logits of llama.cpp's MTP layer for each token, as f32, to standard output. See make_mtp_references.py.
//
//     mtp_reference FILE.gguf KNOWN TOKEN...
//
// The model computes the first KNOWN tokens. After them the layer reads its own rows, as it does while drafting.

#include <cstdio>
#include <cstdlib>
#include <vector>

#include "llama.h"

static void decode(llama_context *context, llama_token token, llama_pos position, const std::vector<float> *row) {
    llama_batch_ext *batch = llama_batch_ext_init(context);
    const int index = llama_batch_ext_add_token(batch, 0, token);
    const llama_pos positions[4] = {position, position, position, 0};
    llama_batch_ext_set_pos(batch, index, positions);
    llama_batch_ext_set_output_logits(batch, index, true);
    if (row && !llama_batch_ext_set_embd_state(batch, index, {row->data(), 1, row->size()})) exit(1);
    if (llama_process(context, LLAMA_PROCESS_TYPE_DECODE, batch) != 0) exit(1);
    llama_batch_ext_free(batch);
}

static llama_context *start(llama_model *model, llama_context_type type) {
    llama_context_params params = llama_context_default_params();
    params.ctx_type = type;
    params.n_ctx = 128;
    params.n_threads = params.n_threads_batch = 1;
    params.type_k = params.type_v = GGML_TYPE_F32;
    params.flash_attn_type = LLAMA_FLASH_ATTN_TYPE_DISABLED;
    llama_context *context = llama_init_from_model(model, params);
    if (!context) exit(1);
    llama_set_embeddings_nextn(context, true, true);
    return context;
}

int main(int argc, char **argv) {
    if (argc < 4) return 2;
    llama_backend_init();
    llama_model_params params = llama_model_default_params();
    params.load_mtp = true;
    llama_model *model = llama_model_load_from_file(argv[1], params);
    if (!model) return 1;
    llama_context *target = start(model, LLAMA_CONTEXT_TYPE_DEFAULT), *mtp = start(model, LLAMA_CONTEXT_TYPE_MTP);
    const int known = atoi(argv[2]), vocab = llama_vocab_n_tokens(llama_model_get_vocab(model));
    std::vector<float> row(llama_model_n_embd(model));
    for (int position = 0; position + 3 < argc; position++) {
        const llama_token token = atoi(argv[position + 3]);
        decode(mtp, token, position, &row);
        fwrite(llama_get_logits_ith(mtp, 0), sizeof(float), vocab, stdout);
        if (position < known) decode(target, token, position, nullptr);
        const float *next = llama_get_embeddings_nextn_ith(position < known ? target : mtp, 0);
        row.assign(next, next + row.size());
    }
}
