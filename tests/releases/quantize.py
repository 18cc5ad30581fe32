"""Writes a Q4_0 or Q8_0 copy of a tiny BF16 GGUF file, as a rung of a ladder. Uses only the standard library."""

import io
import math
import struct
from pathlib import Path
from typing import Any

F32, BF16 = 0, 30
# ggml's tensor type, and `general.file_type`.
TYPES = {"Q4_0": (2, 2), "Q8_0": (8, 7)}
STRING, ARRAY = 8, 9
# struct's code for each other type of metadata value.
SCALARS = dict(zip([*range(8), 10, 11, 12], "BbHhIif?Qqd", strict=True))
BLOCK = ALIGNMENT = 32


def read(file: io.BytesIO, code: str) -> Any:
    return struct.unpack(f"<{code}", file.read(struct.calcsize(code)))[0]


def read_value(file: io.BytesIO, kind: int) -> Any:
    if kind == STRING:
        return file.read(read(file, "Q"))
    if kind == ARRAY:
        element = read(file, "I")
        return [read_value(file, element) for _ in range(read(file, "Q"))]
    return read(file, SCALARS[kind])


def encode(block: tuple[float, ...], rung: str) -> bytes:
    largest = max(block, key=abs)
    scale = abs(largest) / 127 if rung == "Q8_0" else largest / -8
    steps = [round(value / scale) if scale else 0 for value in block]
    if rung == "Q8_0":
        return struct.pack("<e32b", scale, *steps)
    nibbles = [min(step + 8, 15) for step in steps]
    return struct.pack("<e16B", scale, *(low | high << 4 for low, high in zip(nibbles[:16], nibbles[16:], strict=True)))


def quantize(source: Path, rung: str, target: Path) -> Path:
    original = source.read_bytes()
    file, header = io.BytesIO(original), bytearray(original)
    file.seek(8)
    tensors, keys = read(file, "Q"), read(file, "Q")
    for _ in range(keys):
        key, kind = read_value(file, STRING), read(file, "I")
        if key == b"general.file_type":
            struct.pack_into("<I", header, file.tell(), TYPES[rung][1])
        read_value(file, kind)
    entries = []
    for _ in range(tensors):
        read_value(file, STRING)
        count = math.prod(read(file, "Q") for _ in range(read(file, "I")))
        entries.append((count, file.tell(), read(file, "I"), read(file, "Q")))
    start, data = file.tell() + -file.tell() % ALIGNMENT, bytearray()
    for count, position, kind, offset in entries:
        raw = original[start + offset :][: count * {F32: 4, BF16: 2}[kind]]
        if kind == BF16:
            widened = b"".join(b"\0\0" + raw[at : at + 2] for at in range(0, len(raw), 2))
            raw = b"".join(encode(block, rung) for block in struct.iter_unpack(f"<{BLOCK}f", widened))
        struct.pack_into("<IQ", header, position, TYPES[rung][0] if kind == BF16 else kind, len(data))
        data += raw + bytes(-len(raw) % ALIGNMENT)
    target.write_bytes(header[:start] + data)
    return target
