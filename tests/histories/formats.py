"""Finds the tensors of safetensors and GGUF files, and writes a small GGUF file."""

import io
import json
import math
import struct
from dataclasses import dataclass
from typing import Any

ALIGNMENT = 32
U32, I32, F32, STRING, ARRAY = 4, 5, 6, 8, 9
# The sizes of GGUF's scalar metadata types, and of ggml's F32, F16 and BF16.
SCALAR_BYTES = {0: 1, 1: 1, 2: 2, 3: 2, 4: 4, 5: 4, 6: 4, 7: 1, 10: 8, 11: 8, 12: 8}
GGML_BF16 = 30
ELEMENT_BYTES = {0: 4, 1: 2, GGML_BF16: 2}


@dataclass(frozen=True)
class Tensor:
    shape: tuple[int, ...]
    offset: int
    data: bytes


def tensors(name: str, file: bytes) -> dict[str, Tensor]:
    """Empty for a file without weights."""
    if name.endswith(".gguf"):
        return gguf_tensors(file)
    if not name.endswith(".safetensors"):
        return {}
    start = 8 + int.from_bytes(file[:8], "little")
    found = {}
    for key, entry in json.loads(file[8:start]).items():
        if key != "__metadata__":
            first, end = entry["data_offsets"]
            found[key] = Tensor(tuple(entry["shape"]), start + first, file[start + first : start + end])
    return found


def gguf_tensors(file: bytes) -> dict[str, Tensor]:
    stream = io.BytesIO(file)

    def number(size: int) -> int:
        return int.from_bytes(stream.read(size), "little")

    def skip(kind: int) -> None:
        if kind == ARRAY:
            element = number(4)
            for _ in range(number(8)):
                skip(element)
        else:
            stream.read(number(8) if kind == STRING else SCALAR_BYTES[kind])

    stream.seek(8)
    count = number(8)
    for _ in range(number(8)):
        skip(STRING)
        skip(number(4))
    table = []
    for _ in range(count):
        name = stream.read(number(8)).decode()
        shape = tuple(number(8) for _ in range(number(4)))[::-1]
        size = math.prod(shape) * ELEMENT_BYTES[number(4)]
        table.append((name, shape, size, number(8)))
    start = stream.tell() + -stream.tell() % ALIGNMENT
    return {name: Tensor(shape, start + at, file[start + at : start + at + size]) for name, shape, size, at in table}


def gguf(metadata: dict[str, Any], weights: dict[str, Tensor]) -> bytes:
    """All of `weights` must be BF16."""
    header = b"GGUF" + struct.pack("<IQQ", 3, len(weights), len(metadata))
    header += b"".join(string(key) + typed(value) for key, value in metadata.items())
    data = b""
    for name, tensor in weights.items():
        rank = len(tensor.shape)
        header += string(name) + struct.pack(f"<I{rank}QIQ", rank, *tensor.shape[::-1], GGML_BF16, len(data))
        data += aligned(tensor.data)
    return aligned(header) + data


def typed(value: Any) -> bytes:
    match value:
        case str():
            return struct.pack("<I", STRING) + string(value)
        case int():
            return struct.pack("<II", U32, value)
        case float():
            return struct.pack("<If", F32, value)
        case [str(), *_]:
            return struct.pack("<IIQ", ARRAY, STRING, len(value)) + b"".join(map(string, value))
        case _:
            return struct.pack(f"<IIQ{len(value)}i", ARRAY, I32, len(value), *value)


def string(text: str) -> bytes:
    return struct.pack("<Q", len(text.encode())) + text.encode()


def aligned(data: bytes) -> bytes:
    return data + bytes(-len(data) % ALIGNMENT)
