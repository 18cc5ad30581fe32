"""Converts a stand-in of published_sizes.py to a sparse GGUF file, with llama.cpp's converter on the path.

The converter decides the metadata and the trunk, at Q8_0. Its tensors are lazy and never evaluated. Experts are added
here with the types of a Q4_K_M file, or MXFP4 for DeepSeek-V4, because converting each takes minutes.
"""

import importlib
import json
import logging
import math
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch


def add_experts(gguf: Any, writer: Any, width: int, is_fp4: bool) -> None:
    for name, router in list(writer.tensors[0].items()):
        if not name.endswith(".ffn_gate_inp.weight"):
            continue
        count, hidden = router.shape
        for matrix in ("gate", "up", "down"):
            shape, wanted = ((count, hidden, width), "Q6_K") if matrix == "down" else ((count, width, hidden), "Q4_K")
            kind = gguf.GGMLQuantizationType["MXFP4" if is_fp4 else "Q8_0" if shape[2] % 256 else wanted]
            size = math.prod(gguf.quant_shape_to_byte_shape(shape, kind))
            writer.add_tensor_info(name.replace("gate_inp", f"{matrix}_exps"), shape, None, size, kind)


def convert(folder: Path, file: Path) -> dict[str, int]:
    """Converts a `folder` that has no experts, and returns the bytes of each tensor in `file`."""
    logging.basicConfig(level=logging.ERROR)
    converter, gguf, random_gguf = map(importlib.import_module, ("convert_hf_to_gguf", "gguf", "random_gguf"))
    config = json.loads((folder / "config.json").read_text())
    text, sizes = config.get("text_config", config), {}

    def set_vocab(model: Any) -> None:
        random_gguf.Model.add_tokenizer(SimpleNamespace(writer=model.gguf_writer), text["vocab_size"])

    def write(model: Any) -> None:
        writer, width = model.gguf_writer, text.get("moe_intermediate_size") or text["intermediate_size"]
        model.prepare_tensors()
        add_experts(gguf, writer, width, text.get("expert_dtype") == "fp4")
        if any(tensor.dtype == gguf.GGMLQuantizationType.Q4_K for tensor in writer.tensors[0].values()):
            model.ftype = gguf.LlamaFileType.MOSTLY_Q4_K_M
        model.prepare_metadata(vocab_only=False)
        writer.write_header_to_file(file)
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
        sizes.update({name: int(tensor.nbytes) for name, tensor in writer.tensors[0].items()})
        out = writer.fout[0]
        out.truncate(sum(writer.ggml_pad(size, writer.data_alignment) for size in (out.tell(), *sizes.values())))
        writer.close()

    family = converter.get_model_class(config["architectures"][0])
    flags = ["--outfile", str(file), "--outtype", "q8_0", *["--no-mtp"] * family.supports_mtp_export]
    with (
        patch.multiple(family, create=True, set_vocab=set_vocab, write=write, _write_mxfp4_expert_tensor=lambda *_: []),
        patch.object(sys, "argv", ["convert", str(folder), *flags]),
    ):
        converter.main()
    return sizes
