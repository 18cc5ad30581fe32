"""Writes tiny embedding models and rerankers to model/encoder/tests/text, with the outputs of sentence-transformers.

Each model is a checkpoint folder, a GGUF file with the same weights, and a JSON file of cases.

    pip install sentence-transformers gguf sentencepiece protobuf
    python model/scripts/make_embedders.py
"""

import base64
import io
import json
import shutil
import string
import tempfile
from pathlib import Path
from typing import Any

import gguf
import sentencepiece
import torch
import transformers
from safetensors.torch import load_file
from sentence_transformers import CrossEncoder, SentenceTransformer
from sentencepiece import sentencepiece_model_pb2
from tokenizers import Tokenizer, models, pre_tokenizers, processors, trainers

OUT = Path(__file__).resolve().parents[1] / "encoder/tests/text"
LIMIT = 48
SIZES = {"hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 64}
LONG = "the nodes of a mesh share the layers of a model and each node keeps a cache of pages " * 5
TEXTS = ["the mesh", "Nodes are sharing a Café's 2 models!", "  \uff21 \ufb01ne\tpage,\n日本 😀 ", "", LONG]
PAIRS = [(TEXTS[0], TEXTS[1]), (TEXTS[1], TEXTS[2]), (TEXTS[0], LONG), (LONG, TEXTS[0]), (LONG[:130], LONG)]
CHARACTERS = string.ascii_lowercase + string.digits
WORDS = sorted(set(LONG.split()) - {"a"})
POOLINGS = ["mean_tokens", "cls_token", "lasttoken"]


def wordpiece() -> Any:
    pieces = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *CHARACTERS, *string.punctuation, "日", *WORDS]
    pieces += [f"##{piece}" for piece in [*CHARACTERS, "ing", "re"]]
    return transformers.BertTokenizer(vocab={piece: index for index, piece in enumerate(pieces)})


def unigram() -> Any:
    trained = io.BytesIO()
    with tempfile.NamedTemporaryFile("w") as rules:
        print("FF21\t41\nFB01\t66 69\n9\t20\nA\t20", file=rules, flush=True)
        sentencepiece.SentencePieceTrainer.train(
            sentence_iterator=iter([LONG, string.ascii_letters + string.digits + string.punctuation]),
            model_writer=trained,
            vocab_size=140,
            hard_vocab_limit=False,
            character_coverage=1.0,
            normalization_rule_tsv=rules.name,
            minloglevel=2,
        )
    model = sentencepiece_model_pb2.ModelProto.FromString(trained.getvalue())
    vocab = [(name, 0.0) for name in ["<s>", "<pad>", "</s>", "<unk>"]]
    vocab += [(piece.piece, piece.score) for piece in model.pieces[3:]] + [("<mask>", 0.0)]
    character_map = model.normalizer_spec.precompiled_charsmap
    return transformers.XLMRobertaTokenizer(vocab=vocab, _spm_precompiled_charsmap=character_map)


def bpe() -> Any:
    tokenizer, end = Tokenizer(models.BPE()), "<|endoftext|>"
    tokenizer.pre_tokenizer = transformers.Qwen2Tokenizer().backend_tokenizer.pre_tokenizer
    trainer = trainers.BpeTrainer(vocab_size=290, initial_alphabet=pre_tokenizers.ByteLevel.alphabet())
    tokenizer.train_from_iterator([LONG], trainer)
    tokenizer.add_special_tokens([end, "<|im_end|>"])
    template = processors.TemplateProcessing(
        single=f"$A {end}", pair=f"$A $B {end}", special_tokens=[(end, tokenizer.token_to_id(end))]
    )
    tokenizer.post_processor = processors.Sequence([processors.ByteLevel(trim_offsets=False), template])
    # As in Qwen3-Embedding, the appended token is not the `eos_token`.
    return transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<|im_end|>", pad_token=end)


def write_json(path: Path, value: object) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(value, ensure_ascii=False) + "\n", encoding="utf-8")


def write_modules(folder: Path, pooling: str, normalize: bool) -> None:
    modules = [("Transformer", ""), ("Pooling", "1_Pooling")] + [("Normalize", "2_Normalize")] * normalize
    listed = [
        {"idx": index, "name": str(index), "path": path, "type": f"sentence_transformers.models.{kind}"}
        for index, (kind, path) in enumerate(modules)
    ]
    write_json(folder / "modules.json", listed)
    modes = {f"pooling_mode_{mode}": mode == pooling for mode in POOLINGS}
    write_json(folder / "1_Pooling/config.json", {"word_embedding_dimension": SIZES["hidden_size"], **modes})
    write_json(folder / "sentence_bert_config.json", {"max_seq_length": LIMIT, "do_lower_case": False})


def add_vocabulary(writer: Any, tokenizer: Any) -> None:
    described = json.loads(tokenizer.backend_tokenizer.to_str())
    model, tokens = described["model"], tokenizer.convert_ids_to_tokens(list(range(len(tokenizer))))
    special = tokenizer.all_special_tokens
    writer.add_token_types([3 if token in special else 1 for token in tokens])
    writer.add_tokenizer_model({"WordPiece": "bert", "Unigram": "t5", "BPE": "gpt2"}[model["type"]])
    if model["type"] == "BPE":
        writer.add_tokenizer_pre("qwen2")
        writer.add_token_merges([" ".join(merge) for merge in model["merges"]])
        writer.add_eos_token_id(tokenizer.pad_token_id)
    else:
        writer.add_bos_token_id(tokenizer.cls_token_id)
        writer.add_eos_token_id(tokenizer.sep_token_id)
        writer.add_sep_token_id(tokenizer.sep_token_id)
        writer.add_unk_token_id(tokenizer.unk_token_id)
        writer.add_add_bos_token(True)
    writer.add_add_eos_token(True)
    if model["type"] == "WordPiece":
        tokens = [token if token in special else f"▁{token}".removeprefix("▁##") for token in tokens]
    elif model["type"] == "Unigram":
        writer.add_token_scores([score for _, score in model["vocab"]])
        writer.add_precompiled_charsmap(base64.b64decode(described["normalizer"]["precompiled_charsmap"]))
        writer.add_add_space_prefix(True)
        writer.add_remove_extra_whitespaces(True)
    writer.add_token_list(tokens)


def write_gguf(folder: Path, config: Any, tokenizer: Any, pooling: str | None, normalize: bool) -> None:
    architecture = gguf.MODEL_ARCH[config.model_type.replace("xlm-roberta", "bert").upper()]
    writer = gguf.GGUFWriter(folder.with_suffix(".gguf"), gguf.MODEL_ARCH_NAMES[architecture])
    writer.add_block_count(config.num_hidden_layers)
    writer.add_context_length(LIMIT)
    writer.add_embedding_length(config.hidden_size)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_head_count(config.num_attention_heads)
    writer.add_file_type(gguf.LlamaFileType.MOSTLY_F16)
    if config.model_type == "qwen3":
        writer.add_head_count_kv(config.num_key_value_heads)
        writer.add_key_length(config.head_dim)
        writer.add_value_length(config.head_dim)
        writer.add_layer_norm_rms_eps(config.rms_norm_eps)
    else:
        writer.add_layer_norm_eps(config.layer_norm_eps)
        writer.add_causal_attention(False)
    if rope := getattr(config, "rope_parameters", None):
        writer.add_rope_freq_base(rope["rope_theta"])
    if pooling:
        writer.add_pooling_type(gguf.PoolingType(POOLINGS.index(pooling) + 1))
        if not normalize:
            writer.add_bool(f"{writer.arch}.normalize_embeddings", False)
    writer.add_token_type_count(getattr(config, "type_vocab_size", 1))
    add_vocabulary(writer, tokenizer)
    names = gguf.get_tensor_name_map(architecture, config.num_hidden_layers)
    for stored, tensor in load_file(folder / "model.safetensors").items():
        module, kind = stored.removeprefix("bert.").removeprefix("roberta.").rsplit(".", 1)
        name = {"pooler.dense": "cls", "classifier": "cls.output"}.get(module) or names.get_name(module)
        if name == "cls" and pooling:
            continue
        if name == "position_embd":
            tensor = tensor[2 if config.model_type == "xlm-roberta" else 0 :][:LIMIT]
        is_f32 = tensor.ndim == 1 or name in ("position_embd", "token_types")
        values = tensor.float() if is_f32 else tensor.half()
        writer.add_tensor(f"{name}.{kind}", (values.squeeze(0) if values.ndim == 2 else values).numpy())
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def write_cases(folder: Path, is_reranker: bool) -> None:
    options = {"device": "cpu", "model_kwargs": {"dtype": torch.float32}}
    if is_reranker:
        model = CrossEncoder(str(folder), activation_fn=torch.nn.Identity(), **options)
        inputs = [{"query": query, "document": document} for query, document in PAIRS]
        outputs = model.predict(PAIRS, batch_size=1)[:, None]
    else:
        model = SentenceTransformer(str(folder), **options)
        inputs = [{"text": text} for text in TEXTS]
        outputs = model.encode(TEXTS, batch_size=1)
    cases = []
    for texts, output in zip(inputs, outputs, strict=True):
        encoded = model.tokenizer(*texts.values(), truncation=True, return_token_type_ids=True)
        tokens, second = encoded["input_ids"], encoded["token_type_ids"].count(0)
        cases.append({**texts, "tokens": tokens, "second": second, "output": [round(x, 7) for x in output.tolist()]})
    write_json(folder.with_suffix(".json"), {"cases": cases})


def make(name: str, kind: Any, tokenizer: Any, pooling: str | None, normalize: bool, **keys: object) -> None:
    folder = OUT / name
    shutil.rmtree(folder, ignore_errors=True)
    torch.manual_seed(0)
    model = kind(kind.config_class(vocab_size=len(tokenizer), **SIZES, **keys))
    for parameter_name, parameter in model.named_parameters():
        mean = float(parameter_name.lower().endswith("norm.weight"))
        # These values are exact in both F16 and BF16.
        parameter.data = ((torch.randn_like(parameter) * 0.2 + mean) * 128).round() / 128
    model.to(torch.bfloat16 if name == "qwen3" else torch.float16).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    write_json(folder / "tokenizer.json", json.loads((folder / "tokenizer.json").read_bytes()))
    if pooling:
        write_modules(folder, pooling, normalize)
    else:
        settings = folder / "tokenizer_config.json"
        write_json(settings, json.loads(settings.read_bytes()) | {"model_max_length": LIMIT})
    write_gguf(folder, model.config, tokenizer, pooling, normalize)
    write_cases(folder, pooling is None)


def main() -> None:
    bert = {"max_position_embeddings": 64}
    xlm = {"max_position_embeddings": LIMIT + 2, "type_vocab_size": 1, "layer_norm_eps": 1e-5}
    make("bert", transformers.BertModel, wordpiece(), "mean_tokens", True, **bert)
    make("bert-reranker", transformers.BertForSequenceClassification, wordpiece(), None, False, num_labels=1, **bert)
    make("xlm-roberta", transformers.XLMRobertaModel, unigram(), "cls_token", True, **xlm)
    reranker = transformers.XLMRobertaForSequenceClassification
    make("xlm-roberta-reranker", reranker, unigram(), None, False, num_labels=1, **xlm)
    make("nomic-bert", transformers.NomicBertModel, wordpiece(), "mean_tokens", False)
    make("qwen3", transformers.Qwen3Model, bpe(), "lasttoken", True, num_key_value_heads=1, head_dim=32)


if __name__ == "__main__":
    main()
