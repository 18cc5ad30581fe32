"""Makes the tiny checkpoints of model/tests/mtp, their GGUF files, and the logits of llama.cpp's MTP layer.

    python model/scripts/make_mtp_references.py LLAMA_CPP LIBRARIES [NAME ...]

LLAMA_CPP is a checkout of llama.cpp, and LIBRARIES the folder with its built libllama. Each checkpoint is made with one
layer too many, which is then renamed to the family's MTP layer. `mtp-reference.safetensors` has:

    input_ids  i64 [KNOWN + 3]
    logits     f32 [KNOWN + 3, vocab]   row p is for token p and the row before it: the model's up to p = KNOWN, then its own
"""

import argparse
import json
import logging
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import make_gguf_goldens as goldens
import make_references as references
import torch
from safetensors.torch import load_file, save_file

KNOWN = 12
LAYERS = 2
# Changes to the checkpoints of make_references.py. GLM-4.7-Flash has DeepSeek-V3's layers and tensor names, and unlike
# DeepSeek-V3 it keeps its MTP layer in llama.cpp's converter.
CASES: dict[str, dict[str, Any]] = {
    "qwen3_5-moe": {"num_experts": 4, "layer_types": ["linear_attention", "full_attention", "full_attention"]},
    "qwen3_5": {"layer_types": ["linear_attention", "full_attention", "full_attention"]},
    "qwen3-next": {"num_experts": 4, "layer_types": ["linear_attention", "full_attention", "full_attention"]},
    "glm4-moe": {"n_routed_experts": 4},
    "glm4-moe-lite": {"n_routed_experts": 4, "rope_interleave": True, "mlp_layer_types": ["dense", "sparse", "sparse"],
                      "first_k_dense_replace": 1, "q_lora_rank": 32, "rms_norm_eps": 1e-6},
}


def make_checkpoint(name: str, folder: Path, generator: torch.Generator) -> None:
    settings: Any = references.FAMILIES[name][1]
    settings.update(CASES[name], num_hidden_layers=LAYERS + 1)
    references.PUBLISHED.pop(name, None)
    references.make_checkpoint(name, folder)
    config = json.loads((folder / "config.json").read_text())
    tensors = {key: tensor.clone() for key, tensor in load_file(folder / "model.safetensors").items()}
    text = config.get("text_config", config)
    text.update({key: text[key][:LAYERS] for key in ("layer_types", "mlp_layer_types") if key in text},
                num_hidden_layers=LAYERS)
    if name.startswith("qwen"):
        text.update(mtp_num_hidden_layers=1, full_attention_interval=2)
        last = f"model.layers.{LAYERS}." if text is config else f"model.language_model.layers.{LAYERS}."
        tensors = {key.replace(last, "mtp.layers.0."): tensor for key, tensor in tensors.items()}
        prefix, projection, norms, mean = "mtp", "fc", ["pre_fc_norm_embedding", "pre_fc_norm_hidden", "norm"], 0
    else:
        text.pop("num_mtp_layers", None)
        text.update(num_nextn_predict_layers=1, scoring_func="sigmoid")
        prefix, projection, norms, mean = f"model.layers.{LAYERS}", "eh_proj", ["enorm", "hnorm", "shared_head.norm"], 1
    d = text["hidden_size"]
    tensors[f"{prefix}.{projection}.weight"] = (torch.randn(d, 2 * d, generator=generator) / (2 * d) ** 0.5).bfloat16()
    for norm in norms:
        tensors[f"{prefix}.{norm}.weight"] = (mean + 0.3 * torch.randn(d, generator=generator)).bfloat16()
    # A confident layer drafts several tokens.
    tensors[f"{prefix}.{norms[-1]}.weight"] += 3
    (folder / "config.json").write_text(json.dumps(config, indent=2, sort_keys=True) + "\n")
    save_file(tensors, folder / "model.safetensors", metadata={"format": "pt"})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("llama_cpp", type=Path, help="a checkout of llama.cpp")
    parser.add_argument("libraries", type=Path, help="the folder with libllama")
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(CASES)}; all of them by default")
    arguments = parser.parse_args()
    source, libraries = arguments.llama_cpp, arguments.libraries.resolve()
    sys.path.insert(0, str(source))
    logging.basicConfig(level=logging.ERROR)
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as scratch:
        program, wide = Path(scratch) / "mtp_reference", Path(scratch) / "f32.gguf"
        subprocess.run(["c++", Path(__file__).with_name("mtp_reference.cpp"), "-o", program, f"-I{source}/include",
                        f"-I{source}/ggml/include", f"-L{libraries}", f"-Wl,-rpath,{libraries}", "-lllama"], check=True)
        for name in arguments.names or CASES:
            folder, generator = goldens.TESTS / "mtp" / name, torch.Generator().manual_seed(1)
            folder.mkdir(parents=True, exist_ok=True)
            make_checkpoint(name, folder, generator)
            goldens.convert(folder, folder.with_name(f"{name}.gguf"), ())
            # With BF16 weights, llama.cpp rounds activations to BF16 too.
            goldens.convert(folder, wide, ("--outtype", "f32"))
            tokens = torch.randint(len(references.SPECIALS), references.VOCAB, (KNOWN + 3,), generator=generator)
            output = subprocess.check_output([program, wide, str(KNOWN), *map(str, tokens.tolist())])
            logits = torch.frombuffer(bytearray(output), dtype=torch.float32).view(len(tokens), references.VOCAB)
            save_file({"input_ids": tokens, "logits": logits}, folder / "mtp-reference.safetensors")


if __name__ == "__main__":
    main()
