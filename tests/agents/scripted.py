"""A tiny checkpoint that plays scripts, so that a real node can drive a real agent.

Its one layer does nothing, so the embedding and the output head form a table from each token to the next. The chat
template renders the whole conversation and ends it with a cue token, from which the table leads to a tool call or an
answer. The template picks the cue from what reached it: the task, the offered tools and the tool results.
"""

import json
import struct
from array import array
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

FIXTURE = Path(__file__).resolve().parents[2] / "model" / "fixture"
HIDDEN = 64
HEAD = 32
END = 2
# A call is two tokens, so that its arguments are streamed in pieces. This many characters go in the second.
TAIL = 24

TEMPLATE = """\
{%- set ns = namespace(users='', results=[]) %}
{%- for tool in tools or [] %}{{ tool | tojson }}{% endfor %}
{%- for m in messages %}
    {{- '<|im_start|>' + m.role + '\\n' + (m.reasoning_content or '') + (m.content or '') }}
    {%- for call in m.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}
    {{- '<|im_end|>\\n' }}
    {%- if m.role == 'user' %}{% set ns.users = ns.users + m.content %}{% endif %}
    {%- if m.role == 'tool' %}{% set ns.results = ns.results + [m.content] %}{% endif %}
{%- endfor %}
{%- set names = (tools or []) | map(attribute='function.name') | list %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}
    {%- if not tools %}CUE_TITLE
BRANCHES
    {%- else %}CUE_FAILED
    {%- endif %}
{%- endif %}"""


@dataclass(frozen=True)
class Script:
    """Given `task`, call `tool`. Say `answer` if its result contains `result`."""

    task: str
    tool: str
    arguments: dict[str, str]
    result: str
    answer: str


def write_checkpoint(folder: Path, scripts: list[Script], context: int) -> None:
    replies = [["A title"], ["The expected tool or its result did not reach the model."]]
    branches = []
    for index, script in enumerate(scripts):
        call = json.dumps({"name": script.tool, "arguments": script.arguments})
        text = f"<think>Script {index} needs a tool.</think><tool_call>\n{call}\n</tool_call>"
        applies = f"{json.dumps(script.task)} in ns.users and {json.dumps(script.tool)} in names"
        arrived = f"{json.dumps(script.result)} in ns.results[-1]"
        branches.append(f"    {{%- elif {applies} and not ns.results %}}{cue(len(replies))}")
        branches.append(f"    {{%- elif {applies} and {arrived} %}}{cue(len(replies) + 1)}")
        replies += [[text[:-TAIL], text[-TAIL:]], [script.answer]]
    template = TEMPLATE.replace("CUE_TITLE", cue(0)).replace("CUE_FAILED", cue(1))
    write_replies(folder, template.replace("BRANCHES", "\n".join(branches)), replies, context)


def write_replies(folder: Path, template: str, replies: list[list[str]], context: int) -> None:
    """A checkpoint that follows `cue(N)` with the tokens of `replies[N]`."""
    tokenizer = json.loads((FIXTURE / "tokenizer.json").read_text())
    first = len(tokenizer["model"]["vocab"])
    ids: dict[str, int] = {}
    following: dict[int, int] = {}
    for index, pieces in enumerate(replies):
        chain = [ids.setdefault(text, first + len(ids)) for text in [cue(index), *pieces]]
        following.update(pairwise(chain))
    flags = dict.fromkeys(["single_word", "lstrip", "rstrip", "normalized"], False)
    for text, token in ids.items():
        tokenizer["added_tokens"].append({"id": token, "content": text, "special": text.startswith("<|cue")} | flags)

    vocabulary = first + len(ids)
    config = {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "hidden_size": HIDDEN,
        "intermediate_size": HEAD,
        "head_dim": HEAD,
        "num_attention_heads": 1,
        "num_key_value_heads": 1,
        "num_hidden_layers": 1,
        "max_position_embeddings": context,
        "rms_norm_eps": 1e-6,
        "tie_word_embeddings": False,
        "vocab_size": vocabulary,
        "eos_token_id": END,
    }
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    (folder / "tokenizer_config.json").write_text(json.dumps({"eos_token": "<|im_end|>"}))
    (folder / "chat_template.jinja").write_text(template)
    (folder / "model.safetensors").write_bytes(weights(vocabulary, following))


def cue(index: int) -> str:
    return f"<|cue{index}|>"


def weights(vocabulary: int, following: dict[int, int]) -> bytes:
    """Each token in `following` gets a dimension of its own. All others share dimension 0, which ends the reply."""
    assert len(following) < HIDDEN
    dimensions = {token: index + 1 for index, token in enumerate(following)}
    embedding, head = filled(vocabulary * HIDDEN, 0), filled(vocabulary * HIDDEN, 0)
    for token in range(vocabulary):
        dimension = dimensions.get(token, 0)
        embedding[token * HIDDEN + dimension] = 1
        head[following.get(token, END) * HIDDEN + dimension] = 8
    tensors = {
        "model.embed_tokens": ([vocabulary, HIDDEN], embedding),
        "lm_head": ([vocabulary, HIDDEN], head),
    }
    for name in ["norm", "layers.0.input_layernorm", "layers.0.post_attention_layernorm"]:
        tensors[f"model.{name}"] = ([HIDDEN], filled(HIDDEN, 1))
    for name in ["self_attn.q", "self_attn.k", "self_attn.v", "self_attn.o", "mlp.gate", "mlp.up", "mlp.down"]:
        shape = [HIDDEN, HEAD] if name in ("self_attn.o", "mlp.down") else [HEAD, HIDDEN]
        tensors[f"model.layers.0.{name}_proj"] = (shape, filled(HEAD * HIDDEN, 0))
    header, data = {}, b""
    for name, (shape, values) in tensors.items():
        start, data = len(data), data + values.tobytes()
        header[f"{name}.weight"] = {"dtype": "F32", "shape": shape, "data_offsets": [start, len(data)]}
    encoded = json.dumps(header).encode()
    encoded += b" " * (-len(encoded) % 8)
    return struct.pack("<Q", len(encoded)) + encoded + data


def filled(count: int, value: float) -> "array[float]":
    return array("f", [value]) * count
