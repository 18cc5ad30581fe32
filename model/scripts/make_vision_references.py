"""Makes the tiny vision-language checkpoints of model/tests/vision, and what transformers computes from them.

    pip install torch torchvision transformers safetensors tokenizers pillow
    python model/scripts/make_vision_references.py [NAME ...]
    python model/scripts/make_vision_references.py --model HuggingFaceTB/SmolVLM-256M-Instruct --out /tmp/vision

Each checkpoint has random weights, a tokenizer, a chat template and its processor's settings. The references are
computed in float32, and model/tests/vision/README.md describes them. `--model` writes only the reference of an existing
checkpoint.
"""

import argparse
import itertools
import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import make_references as families
import torch
import transformers
from PIL import Image
from safetensors.torch import save_file

ROOT = Path(__file__).resolve().parent.parent / "tests" / "vision"
# One is wide and one is tall, so that swapped axes show. Every processor has to resize both.
IMAGES = {"first.png": (83, 45), "second.png": (37, 61)}
VOCAB, LOGIT_ROWS, FOLLOW = 352, 8, 12
TEXTS = ["Here are two pictures from the same walk along the river. This one", "and this one", "differ. Say how."]
TEMPLATE = """\
{% for message in messages %}<|im_start|>{{ message.role }}
{% if message.content is string %}{{ message.content }}{% else %}{% for part in message.content %}\
{% if part.type == 'image' %}MARKER{% else %}{{ part.text }}{% endif %}{% endfor %}{% endif %}<|im_end|>
{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant
{% endif %}"""
NORMALIZED = {"image_mean": [0.5] * 3, "image_std": [0.5] * 3}

Keys = dict[str, Any]


def tokenizer_with(named: dict[str, str], others: list[str]) -> Any:
    tokenizer = families.train_tokenizer()
    tokenizer.add_special_tokens([*named.values(), *others])
    pad, _, end = families.SPECIALS
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, eos_token=end, pad_token=pad, extra_special_tokens=named
    )


def qwen() -> tuple[Any, Keys]:
    """A processor, and the keys of `config.json` that depend on it."""
    start, image, end = "<|vision_start|>", "<|image_pad|>", "<|vision_end|>"
    size = {"shortest_edge": 4 * 64, "longest_edge": 48 * 64}
    processor = transformers.Qwen3VLProcessor(
        transformers.Qwen2VLImageProcessor(patch_size=4, size=size, **NORMALIZED),
        tokenizer_with({}, [start, image, end, "<|video_pad|>"]),
        transformers.Qwen3VLVideoProcessor(patch_size=4),
        chat_template=TEMPLATE.replace("MARKER", start + image + end),
    )
    keys = [f"{name}_token_id" for name in ("image", "video", "vision_start", "vision_end")]
    return processor, {key: getattr(processor, key) for key in keys}


def idefics3() -> tuple[Any, Keys]:
    tiles = [f"<row_{row}_col_{column}>" for row in (1, 2) for column in (1, 2)]
    processor = transformers.Idefics3Processor(
        transformers.Idefics3ImageProcessor(size={"longest_edge": 48}, max_image_size={"longest_edge": 24}),
        tokenizer_with({}, ["<image>", "<fake_token_around_image>", "<global-img>", *tiles]),
        image_seq_len=9,
        chat_template=TEMPLATE.replace("MARKER", "<image>"),
    )
    return processor, {"image_token_id": processor.image_token_id, "scale_factor": 2, "pad_token_id": 0}


def gemma4() -> tuple[Any, Keys]:
    named = {"image_token": "<|image|>", "boi_token": "<|image>", "eoi_token": "<image|>", "audio_token": "<|audio|>"}
    processor = transformers.Gemma4Processor(
        transformers.Gemma4AudioFeatureExtractor(),
        transformers.Gemma4ImageProcessor(patch_size=2, max_soft_tokens=70),
        tokenizer_with({**named, "boa_token": "<|audio>", "eoa_token": "<audio|>"}, []),
        transformers.Gemma4VideoProcessor(patch_size=2),
        image_seq_length=70,
        chat_template=TEMPLATE.replace("MARKER", "<|image|>"),
    )
    ids = {f"{key}_id": processor.tokenizer.convert_tokens_to_ids(token) for key, token in named.items()}
    return processor, {**ids, "vision_soft_tokens_per_image": 70}


@dataclass
class Case:
    model_type: str
    processor: Callable[[], tuple[Any, Keys]]
    text: Keys
    vision: Keys


def text_of(family: str, **changes: Any) -> Keys:
    """The language model of a checkpoint of model/tests/families, with `changes`."""
    cases: Keys = families.FAMILIES
    keys = {**families.COMMON, **cases[family][1], "vocab_size": VOCAB, "max_position_embeddings": 4096, **changes}
    if "rope_theta" in keys:
        keys["rope_parameters"] = {"rope_type": "default", "rope_theta": keys.pop("rope_theta"), **keys.pop("rope", {})}
    if "num_experts" not in keys or family == "gemma4":
        del keys["num_experts_per_tok"]
    return keys


TOWER = {"hidden_size": 32, "intermediate_size": 48, "patch_size": 4}
QWEN = {**TOWER, "depth": 2, "num_heads": 2, "num_position_embeddings": 36, "out_hidden_size": 64}
SIGLIP = {**TOWER, "num_hidden_layers": 2, "num_attention_heads": 2}
# Unequal sections and a low base, so that the axis of every frequency shows.
MROPE = {"head_dim": 16, "rope_theta": 100.0, "rope": {"mrope_section": [5, 2, 1], "mrope_interleaved": True}}
EXPERTS = {"num_experts": 4, "moe_intermediate_size": 32}
HYBRID = {"num_hidden_layers": 2, "layer_types": ["linear_attention", "full_attention"], "rope_theta": 100.0}
CASES = {
    "qwen3.5-moe": Case("qwen3_5_moe", qwen, text_of("qwen3_5-moe", **EXPERTS, **HYBRID), QWEN),
    "qwen3-vl-moe": Case(
        "qwen3_vl_moe",
        qwen,
        text_of("qwen3-vl-moe", num_hidden_layers=4, num_experts=3, moe_intermediate_size=32, **MROPE),
        {**QWEN, "depth": 3, "deepstack_visual_indexes": [0, 1]},
    ),
    "qwen3-vl": Case(
        "qwen3_vl",
        qwen,
        text_of("llama", intermediate_size=32, tie_word_embeddings=True, **MROPE),
        {**QWEN, "hidden_size": 16, "deepstack_visual_indexes": [0]},
    ),
    "qwen4-exp": Case(
        "qwen4_exp",
        qwen,
        text_of("qwen4-exp-text", num_hidden_layers=2, ple_layer_ids=[1], num_experts=3, indexer_budget=24),
        {**QWEN, "hidden_size": 16, "depth": 1},
    ),
    "idefics3": Case(
        "idefics3", idefics3, text_of("llama", model_type="llama", intermediate_size=32), {**SIGLIP, "image_size": 24}
    ),
    # The window first slides within the first image.
    "gemma4": Case(
        "gemma4",
        gemma4,
        text_of("gemma4", num_experts=3, intermediate_size=32, sliding_window=80),
        {**SIGLIP, "patch_size": 2, "num_key_value_heads": 2, "head_dim": 16, "position_embedding_size": 256}
        | {"standardize": True},
    ),
}


def draw_image(width: int, height: int) -> Any:
    """Gradients, edges and a fine pattern."""
    rows = itertools.product(range(height), range(width))
    pixels = [(x * 255 // width, (x * y) % 256, 230 if (x // 7 + y // 5) % 3 else y * 2) for y, x in rows]
    return Image.frombytes("RGB", (width, height), bytes(itertools.chain.from_iterable(pixels)))


def draw_weights(model: Any, seed: int) -> None:
    families.draw_weights(model, seed)
    generator = torch.Generator().manual_seed(seed)
    for name, tensor in model.state_dict().items():
        values = torch.randn(tensor.shape, generator=generator)
        if "patch_embed" in name and tensor.dim() > 3:
            tensor.copy_(values * 2 / tensor[0].numel() ** 0.5)
        elif "norm" in name and name.endswith("bias"):
            tensor.copy_(0.3 * values)
        elif name.endswith("std_scale") or ("visual" in name and "norm" in name):
            tensor.copy_(1 + 0.3 * values)
        elif "embed_tokens" in name and model.config.model_type == "gemma4":
            # With wider ones, the tied head repeats the last token.
            tensor.copy_(0.03 * values)


def make_checkpoint(case: Case, folder: Path, seed: int) -> Any:
    """Writes a checkpoint in BF16, and returns its processor."""
    processor, keys = case.processor()
    keys.update(text_config=case.text, vision_config=case.vision)
    is_tied = case.text.get("tie_word_embeddings", False)
    config = transformers.AutoConfig.for_model(case.model_type, tie_word_embeddings=is_tied, **keys)
    model = transformers.AutoModelForImageTextToText.from_config(config, dtype=torch.float32)
    draw_weights(model, seed)
    model.to(torch.bfloat16).save_pretrained(folder, save_original_format=False)
    (folder / "generation_config.json").unlink(missing_ok=True)
    processor.save_pretrained(folder)
    # Gemma 4 is published with the image processor's settings inside `processor_config.json` only.
    if case.model_type != "gemma4":
        processor.image_processor.save_pretrained(folder)
    return processor


def encode(model: Any, processor: Any, image: Any) -> tuple[torch.Tensor, torch.Tensor, list[int]]:
    """An image's resized pixels, its rows, and the grid of each of its runs of tokens."""
    settings = processor.image_processor
    inputs = settings(images=[image], return_tensors="pt")
    pixels = settings(images=[image], return_tensors="pt", do_rescale=False, do_normalize=False)["pixel_values"]
    if "image_grid_thw" in inputs:
        layout, merge, patch = inputs["image_grid_thw"], settings.merge_size, settings.patch_size
        grid = (layout[0, 1:] // merge).tolist()
        pixels = pixels.reshape(*grid, merge, merge, 3, -1, patch, patch).select(5, 0).permute(0, 2, 5, 1, 3, 6, 4)
        pixels = pixels.reshape(1, grid[0] * merge * patch, -1, 3)
    elif "image_position_ids" in inputs:
        layout, patch = inputs["image_position_ids"], settings.patch_size
        width, height = (layout[0].amax(dim=0) + 1).tolist()
        grid = [side // settings.pooling_kernel_size for side in (height, width)]
        pixels = pixels[0, : height * width].reshape(height, width, patch, patch, 3).transpose(1, 2)
        pixels = pixels.reshape(1, height * patch, -1, 3)
    else:
        layout, grid = inputs["pixel_attention_mask"], [round(processor.image_seq_len**0.5)] * 2
        pixels = pixels[0].permute(0, 2, 3, 1)
    output = model.model.get_image_features(inputs["pixel_values"], layout, return_dict=True)
    parts = [output.pooler_output, *(output.get("deepstack_features") or [])]
    hidden = model.config.text_config.hidden_size
    rows = torch.cat([torch.cat(list(part)).reshape(-1, hidden) for part in parts], dim=1)
    return pixels.float().round().to(torch.uint8).contiguous(), rows, grid


def reference_of(folder: Path, processor: Any, files: list[str]) -> tuple[Keys, dict[str, torch.Tensor]]:
    model = transformers.AutoModelForImageTextToText.from_pretrained(
        folder, dtype=torch.float32, experts_implementation="eager"
    ).eval()
    images, text = [Image.open(ROOT / file) for file in files], model.config.text_config
    content = [{"type": "text", "text": TEXTS[0]}]
    for after in TEXTS[-len(images) :]:
        content += [{"type": "image"}, {"type": "text", "text": after}]
    messages = [{"role": "user", "content": content}]
    prompt = processor.apply_chat_template(messages, add_generation_prompt=True)
    inputs = processor(text=[prompt], images=[images], return_tensors="pt")
    tokens = inputs["input_ids"][0].tolist()

    tensors, spans, end = {}, [], 0
    for index, image in enumerate(images):
        pixels, rows, grid = encode(model, processor, image)
        tensors.update({f"pixels.{index}": pixels, f"rows.{index}": rows})
        for first_row in range(0, len(rows), grid[0] * grid[1]):
            start = tokens.index(processor.image_token_id, end)
            spans.append({"image": index, "start": start, "grid": grid, "first_row": first_row})
            end = start + grid[0] * grid[1]

    tensors["logits"] = model(**inputs).logits[0, -LOGIT_ROWS:].contiguous()
    output = model.generate(
        **inputs, do_sample=False, max_new_tokens=FOLLOW, return_dict_in_generate=True, output_logits=True
    )
    tensors["greedy_logits"], greedy = torch.cat(output.logits), output.sequences[0, len(tokens) :].tolist()
    keys = {
        "messages": messages,
        "prompt": prompt,
        "tokens": tokens,
        "image_token": processor.image_token_id,
        "spans": spans,
        "mrope": text.rope_parameters.get("mrope_section"),
        "deepstack": tensors["rows.0"].shape[1] // text.hidden_size - 1,
        "bidirectional": getattr(text, "use_bidirectional_attention", None) == "vision",
        "greedy": greedy,
        "reply": processor.tokenizer.decode(greedy),
    }
    return keys, tensors


def write_reference(folder: Path, name: str, keys: Keys, tensors: dict[str, torch.Tensor]) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    lines = ",\n".join(f'  "{key}": {json.dumps(value)}' for key, value in keys.items())
    (folder / f"{name}.json").write_text(f"{{\n{lines}\n}}\n")
    save_file(tensors, folder / f"{name}.safetensors")
    print(f"{name}: {len(keys['tokens'])} tokens, reply {keys['reply']!r}", flush=True)


def make_case(name: str) -> None:
    """Draws weights until the reply is varied, has only ordinary tokens, and has no near-tie."""
    ordinary = range(len(families.SPECIALS), families.VOCAB)
    for seed in range(100):
        keys, tensors = reference_of(ROOT / name, make_checkpoint(CASES[name], ROOT / name, seed), list(IMAGES))
        is_varied = len(set(keys["greedy"])) > FOLLOW // 3 and all(token in ordinary for token in keys["greedy"])
        if is_varied and families.gap(tensors["greedy_logits"], 1) >= families.TIE_MARGIN:
            return write_reference(ROOT / "references", name, keys, tensors)
    raise SystemExit(f"{name}: no seed gives a usable reply")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(CASES)}; all of them by default")
    parser.add_argument("--model", help="a Hub name or a folder")
    parser.add_argument("--out", type=Path, default=Path(), help="the folder for the reference of --model")
    arguments = parser.parse_args()
    torch.set_grad_enabled(False)
    transformers.logging.disable_progress_bar()
    if arguments.model:
        folder = Path(transformers.utils.cached_file(arguments.model, "config.json")).parent.absolute()
        processor = transformers.AutoProcessor.from_pretrained(arguments.model)
        if tile := getattr(processor.image_processor, "max_image_size", None):
            # Two tiles a side, as in coel by default.
            processor.image_processor.size.longest_edge = 2 * tile["longest_edge"]
        keys, tensors = reference_of(arguments.model, processor, ["first.png"])
        return write_reference(arguments.out, Path(arguments.model).name, {"checkpoint": str(folder), **keys}, tensors)
    ROOT.mkdir(exist_ok=True)
    for file, size in IMAGES.items():
        draw_image(*size).save(ROOT / file)
    for name in arguments.names or CASES:
        make_case(name)


if __name__ == "__main__":
    main()
