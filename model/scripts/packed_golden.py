"""Prints the table of digests in model/weights/src/packed/tests.rs: python model/scripts/packed_golden.py

The values come from llama.cpp's `gguf` package, and FP8's from torch. The Rust test generates the same blocks.
"""

import numpy as np
import torch
from gguf import GGML_QUANT_SIZES, GGMLQuantizationType, dequantize

TYPES = "Q4_0 Q4_1 Q5_0 Q5_1 Q8_0 Q2_K Q3_K Q4_K Q5_K Q6_K IQ4_NL IQ4_XS MXFP4 IQ1_S IQ1_M IQ2_XXS IQ2_XS IQ2_S IQ3_XXS IQ3_S"
TYPES += " Q1_0 Q2_0 TQ1_0 TQ2_0 NVFP4"
ELEMENTS = 1 << 18
MASK = (1 << 64) - 1


def stream(length: int) -> bytearray:
    state, out = 1, bytearray()
    for _ in range(length):
        state = (state * 6364136223846793005 + 1442695040888963407) & MASK
        out.append(state >> 56)
    return out


def digest(values: np.ndarray) -> int:
    """FNV-1a over 32-bit words, with every NaN as 1."""
    total = 0xCBF29CE484222325
    for word in np.where(np.isnan(values), 1, values.view(np.uint32)).ravel().tolist():
        total = ((total ^ word) * 0x100000001B3) & MASK
    return total


def main() -> None:
    np.seterr(all="ignore")
    for name in TYPES.split():
        kind = GGMLQuantizationType[name]
        cols, size = GGML_QUANT_SIZES[kind]
        values = dequantize(np.frombuffer(stream(ELEMENTS // cols * size), np.uint8), kind)
        print(f'("{name}", Some({kind.value}), {digest(values.astype(np.float32)):#018x}),')
    values = torch.frombuffer(stream(ELEMENTS), dtype=torch.float8_e4m3fn).float().numpy()
    print(f'("FP8", None, {digest(values):#018x}),')


if __name__ == "__main__":
    main()
