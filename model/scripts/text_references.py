"""Records the tokens and prompts that the Python code of Kimi's and DeepSeek-V4's checkpoints gives.

Needs `pip install transformers jinja2 tiktoken`. Each subfolder of FOLDER has a checkpoint's files other than its weights.
The script runs their `tool_declaration_ts.py` and `encoding/encoding_dsv4.py`, and writes `recorded.json` beside them:

    python model/scripts/text_references.py FOLDER
    COEL_TEXT_MODELS=FOLDER cargo test --release -p coel-model --lib published_models -- --ignored --nocapture
"""

import argparse
import base64
import copy
import importlib.util
import json
import random
from pathlib import Path
from typing import Any

import tiktoken
from chat_templates import CHATS, MODEL, QUESTION, Json, tool
from transformers.utils.chat_template_utils import render_jinja_template

START = r"[^\r\n\p{L}\p{N}]?"
UPPER = r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}&&[^\p{Han}]]"
LOWER = r"[\p{Ll}\p{Lm}\p{Lo}\p{M}&&[^\p{Han}]]"
SUFFIX = "(?i:'s|'t|'re|'ve|'m|'ll|'d)?"
PATTERN = (
    rf"[\p{{Han}}]+|{START}{UPPER}*{LOWER}+{SUFFIX}|{START}{UPPER}+{LOWER}*{SUFFIX}"
    r"|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
# Stands for instructions that coel words differently.
GAP = "\0"
NESTED = tool(
    "nested",
    "One.\n\nTwo.",
    {
        "z": {"type": "array", "minItems": 1, "items": {"$ref": "#/$defs/Row", "description": "A row."}},
        "map": {"type": "object", "additionalProperties": {"type": "integer"}, "default": {"b": True, "a": "é"}},
        "flag": {"enum": [1.5, True, None, "a"]},
        "id": {"type": "string", "pattern": "^a$", "minLength": 1},
        "any": {},
    },
    ["z"],
)
ROW = {"type": "object", "description": "Cells.", "properties": {"a": True}, "additionalProperties": False}
NESTED["function"]["parameters"]["$defs"] = {"Row": ROW, "Kind": {"enum": ["x"]}}


def module(path: Path) -> Any:
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec and spec.loader
    loaded = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(loaded)
    return loaded


def tokens(folder: Path, count: int) -> list[tuple[str, list[int]]]:
    """This repository's docs, and random mixtures of tokens, with their ids."""
    lines = (line.split() for line in (folder / "tiktoken.model").read_text("utf-8").splitlines())
    ranks = {base64.b64decode(token): int(rank) for token, rank in lines}
    added = json.loads((folder / "tokenizer_config.json").read_text("utf-8"))["added_tokens_decoder"]
    special = {token["content"]: int(index) for index, token in added.items()}
    encoding = tiktoken.Encoding("kimi", pat_str=PATTERN, mergeable_ranks=ranks, special_tokens=special)
    words = [token.decode(errors="ignore") for token in ranks]
    others = [*special, *" \n\t\u3000-=1aA哈\u0301", "\r\n", "'LL"]
    draw = random.Random(1)

    def part() -> str:
        return draw.choice(words if draw.random() < 0.7 else others) * draw.choice([1, 1, 1, 2, 3, 17])

    texts = [page.read_text("utf-8") for page in sorted(MODEL.parent.glob("docs/*.md"))]
    texts += ["".join(part() for _ in range(12)) for _ in range(count)]
    return [(text, encoding.encode(text, allowed_special="all")) for text in texts]


def kimi_prompt(folder: Path, chat: Json) -> str:
    ids: dict[str, str] = {}
    for message in chat["messages"]:
        for call in message.get("tool_calls", []):
            call["id"] = ids.setdefault(call["id"], f"functions.{call['function']['name']}:{len(ids)}")
        if "tool_call_id" in message:
            message["tool_call_id"] = ids[message["tool_call_id"]]
    tools = json.loads(json.dumps(chat["tools"], sort_keys=True))
    prompts, _ = render_jinja_template(
        [chat["messages"]],
        tools=tools,
        chat_template=(folder / "chat_template.jinja").read_text("utf-8"),
        add_generation_prompt=True,
        thinking=chat["thinking"],
        tools_ts_str=module(folder / "tool_declaration_ts.py").encode_tools_to_typescript_style(tools),
    )
    return str(prompts[0])


def deepseek_prompt(folder: Path, chat: Json) -> str:
    encoder = module(folder / "encoding/encoding_dsv4.py")
    encoder.TOOLS_TEMPLATE = f"## Tools\n\n{GAP}\n\n### Available Tool Schemas\n\n{{tool_schemas}}\n\n{GAP}\n"
    messages = chat["messages"]
    for message in messages:
        for call in message.get("tool_calls", []):
            call["function"]["arguments"] = json.dumps(call["function"]["arguments"])
    if messages[0]["role"] != "system":
        messages.insert(0, {"role": "system", "content": ""})
    messages[0]["tools"] = chat["tools"]
    return str(encoder.encode_messages(messages, "thinking" if chat["thinking"] else "chat"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--texts", type=int, default=5000, help="random texts for each tokenizer")
    args = parser.parse_args()
    chats = [
        {"messages": chat["messages"], "tools": chat.get("tools", []), "thinking": thinking}
        for chat in [*CHATS.values(), {"messages": [QUESTION], "tools": [NESTED]}]
        for thinking in [False, True]
    ]
    for folder in sorted(args.folder.iterdir()):
        prompts = [
            (chat, render(folder, copy.deepcopy(chat)).split(GAP))
            for name, render in [("tool_declaration_ts.py", kimi_prompt), ("encoding", deepseek_prompt)]
            if (folder / name).exists()
            for chat in chats
        ]
        encoded = tokens(folder, args.texts) if (folder / "tiktoken.model").exists() else []
        (folder / "recorded.json").write_text(json.dumps({"tokens": encoded, "prompts": prompts}), "utf-8")
        print(f"{folder.name}: {sum(len(ids) for _, ids in encoded)} tokens, {len(prompts)} chats")


if __name__ == "__main__":
    main()
