"""Makes the files of model/image/tests, and those of model/tests/vision that test resizing and GGUF towers.

    pip install torch torchvision transformers pillow    # and libjpeg-turbo's jpegtran
    python model/scripts/make_image_references.py [LLAMA_CPP]

`files` has one picture in many encodings, and `decoded` has what Pillow shows for each, upright and on white. `resized`
has torchvision's results for `noise.png`. `sizes.json` has the grids that the published processors choose. Given a
checkout of llama.cpp, its converter makes the `mmproj` files; repeat that whenever the tiny checkpoints change.
"""

import json
import random
import struct
import subprocess
import sys
import zlib
from pathlib import Path
from typing import Any

import torch
from PIL import Image, ImageOps
from torchvision.transforms.v2 import InterpolationMode, functional
from transformers import Idefics3ImageProcessor
from transformers.models.gemma4.image_processing_gemma4 import get_aspect_ratio_preserving_size
from transformers.models.idefics3.image_processing_idefics3 import get_resize_output_image_size
from transformers.models.qwen2_vl.image_processing_qwen2_vl import smart_resize

MODEL = Path(__file__).resolve().parent.parent
ROOT = MODEL / "image" / "tests"
WIDTH, HEIGHT = 21, 13


def exif(orientation: int) -> Any:
    tags = Image.Exif()
    tags[0x0112] = orientation
    return tags


def png_of_16_bits(image: Any) -> bytes:
    """Pillow cannot write these. The low bytes differ from the high ones, so that the wrong byte order shows."""
    samples = b"".join(struct.pack(">H", min(value * 257 + 100, 65535)) for value in image.tobytes())
    line = len(samples) // HEIGHT
    lines = b"".join(b"\0" + samples[at : at + line] for at in range(0, len(samples), line))
    header = struct.pack(">IIBB3x", WIDTH, HEIGHT, 16, {"L": 0, "RGBA": 6}[image.mode])
    chunks = [b"IHDR" + header, b"IDAT" + zlib.compress(lines), b"IEND"]
    framed = (struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk)) for chunk in chunks)
    return b"\x89PNG\r\n\x1a\n" + b"".join(framed)


def write_decoded(name: str, image: Any) -> None:
    upright = ImageOps.exif_transpose(image).convert("RGBA")
    shown = Image.alpha_composite(Image.new("RGBA", upright.size, "white"), upright)
    shown.convert("RGB").save(ROOT / "decoded" / f"{name}.png")


def write_encodings() -> None:
    pixels = [(x * 12, y * 20, 250 - x * y, min((x + y) * 10, 255)) for y in range(HEIGHT) for x in range(WIDTH)]
    rgba = Image.frombytes("RGBA", (WIDTH, HEIGHT), b"".join(map(bytes, pixels)))
    rgb, palette = rgba.convert("RGB"), rgba.convert("RGB").quantize(16)
    animation = {"save_all": True, "append_images": [ImageOps.mirror(rgba)]}
    cases: dict[str, tuple[Any, dict[str, Any]]] = {
        **{f"orientation-{turn}.png": (rgb, {"exif": exif(turn)}) for turn in range(2, 9)},
        "alpha.png": (rgba, {}),
        "grey-alpha.png": (rgba.convert("LA"), {}),
        "one-bit.png": (rgb.convert("1"), {}),
        "palette.png": (palette, {"transparency": 3}),
        "rotated.jpg": (rgb, {"exif": exif(6)}),
        "progressive.jpg": (rgb, {"progressive": True}),
        "grey.jpg": (rgb.convert("L"), {}),
        "cmyk.jpg": (Image.frombytes("CMYK", rgba.size, rgba.tobytes()), {}),
        "colour.bmp": (rgb, {}),
        "palette.bmp": (palette, {}),
        "one-bit.bmp": (rgb.convert("1"), {}),
        "unused-alpha.bmp": (rgba, {}),
        "lossless.webp": (rgb, {"lossless": True}),
        "rotated-alpha.webp": (rgba, {"exif": exif(8)}),
        "animated.webp": (rgba, animation),
        "animated.gif": (palette, {"transparency": 3, **animation}),
    }
    for name, (image, options) in cases.items():
        image.save(ROOT / "files" / name, **options)
        write_decoded(name, Image.open(ROOT / "files" / name))
    for name, image in {"grey-16.png": rgb.convert("L"), "alpha-16.png": rgba}.items():
        (ROOT / "files" / name).write_bytes(png_of_16_bits(image))
        write_decoded(name, image)


def write_scans() -> None:
    """A subsampled JPEG with one scan per component, each with its own tables and with restart markers."""
    source, target = ROOT / "files" / "rotated.jpg", ROOT / "files" / "scans.jpg"
    options = ["-copy", "all", "-optimize", "-restart", "1", "-scans", "/dev/stdin", "-outfile", str(target)]
    subprocess.run(["jpegtran", *options, str(source)], input=b"0;1;2;", check=True)
    write_decoded(target.name, Image.open(target))


def write_resized() -> None:
    noise = Image.frombytes("RGB", (61, 23), random.Random(0).randbytes(61 * 23 * 3))
    noise.save(ROOT / "noise.png")
    for name in ("Bilinear", "Bicubic", "Lanczos"):
        for width, height in ((7, 50), (70, 9), (40, 23)):
            resized = functional.resize(functional.to_image(noise), [height, width], InterpolationMode(name.lower()))
            functional.to_pil_image(resized).save(ROOT / "resized" / f"{name}-{width}x{height}.png")


def grids(width: int, height: int) -> dict[str, list[int]]:
    """Rows and columns: of tokens for Qwen, without and with a cap of 1,024, and for Gemma; of tiles for SmolVLM."""
    scaled = get_resize_output_image_size(torch.empty(0, height, width), 2048)
    tiled = Idefics3ImageProcessor().resize_for_vision_encoder(torch.zeros(1, *scaled, dtype=torch.uint8), 512)
    return {
        "size": [width, height],
        "qwen": [side // 32 for side in smart_resize(height, width, 32, 1 << 16, 1 << 24)],
        "capped": [side // 32 for side in smart_resize(height, width, 32, 1 << 16, 1 << 20)],
        "gemma": [side // 48 for side in get_aspect_ratio_preserving_size(height, width, 16, 280 * 9, 3)],
        "idefics": [side // 512 for side in tiled.shape[1:]],
    }


def write_sizes() -> None:
    rng = random.Random(0)
    sizes = [(1, 1), (4032, 3024), (3024, 4032), (1920, 1080), (400, 432), (3000, 15), (16, 3000), (8000, 6000)]
    sizes += [(int(2 ** rng.uniform(5.5, 13)), int(2 ** rng.uniform(5.5, 13))) for _ in range(40)]
    lines = ",\n".join(json.dumps(grids(*size)) for size in sizes)
    (MODEL / "tests" / "vision" / "references" / "sizes.json").write_text(f"[\n{lines}\n]\n")


def write_mmproj(llama_cpp: Path) -> None:
    for name in ("gemma4", "idefics3", "qwen3-vl-moe", "qwen3.5-moe"):
        options = ["--mmproj", "--outtype", "bf16", "--outfile", f"mmproj/mmproj-{name}.gguf"]
        converter = str(llama_cpp.resolve() / "convert_hf_to_gguf.py")
        subprocess.run([sys.executable, converter, name, *options], cwd=MODEL / "tests" / "vision", check=True)


if __name__ == "__main__":
    for folder in ("files", "decoded", "resized"):
        (ROOT / folder).mkdir(parents=True, exist_ok=True)
    write_encodings()
    write_scans()
    write_resized()
    write_sizes()
    if len(sys.argv) > 1:
        write_mmproj(Path(sys.argv[1]))
