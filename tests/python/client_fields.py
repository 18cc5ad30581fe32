"""Writes sample values for every field in the request types of the official OpenAI, Anthropic and Ollama clients.

    pip install openai anthropic ollama
    python tests/python/client_fields.py > node/api/src/http/tests/client_fields.jsonl

Each line is one object type: its route, where it stands, the smallest request that has it, and samples of its fields. The API's
`client_fields` test sends each sample, and fails if one is neither applied, refused nor listed in `coel.ignored`.
"""

import json
import re
import types
import typing
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import typing_extensions
from anthropic.types import message_create_params as messages
from anthropic.types.beta import message_create_params as beta_messages
from ollama import _types as ollama
from openai.types import completion_create_params as completions
from openai.types.chat import completion_create_params as chat
from openai.types.responses import response_create_params as responses
from pydantic import BaseModel

ROOTS = [
    ("/v1/chat/completions", chat.CompletionCreateParamsStreaming),
    ("/v1/completions", completions.CompletionCreateParamsStreaming),
    ("/v1/responses", responses.ResponseCreateParamsStreaming),
    ("/v1/messages", messages.MessageCreateParamsStreaming),
    ("/v1/messages", beta_messages.MessageCreateParamsStreaming),
    ("/api/chat", ollama.ChatRequest),
    ("/api/generate", ollama.GenerateRequest),
]
# Hosted tools, their items and binary attachments. The test checks that each is refused or listed as a whole.
WHOLE = re.compile(
    "Web|Code|Mcp|MCP|Computer|Shell|ApplyPatch|FileSearch|Image|TextEditor|Bash|Advisor|Browser|Memory|ToolSearch|"
    "Video|Audio|File|Clock|Program|Compact|Configuration|Container|Fallback|Moderation|Toolset|Wait|ServerToolUse|"
    "Deadline|Reminder|Access|Background|Thread|Resumption|Billing|Diagnostics|Cache|Caller|Citation|Annotation|Logprob"
)
# JSON schemas are passed on as they are.
SCHEMAS = {"parameters", "input_schema", "schema", "output_schema"}
# Values for fields whose type says too little.
TEXTS = {"model": ["default"], "role": ["user", "assistant"], "definition": ['start: "x"', 'start: "y"']}
OBJECTS = {"logit_bias": [{"1": 1}], "tools": [[{"name": name, "function": {"name": name}}] for name in "xy"]}


def is_object(kind: Any) -> bool:
    return typing_extensions.is_typeddict(kind) or isinstance(kind, type) and issubclass(kind, BaseModel)


def fields(kind: Any) -> dict[str, tuple[Any, bool]]:
    """The type of each field, and whether it is required."""
    if issubclass(kind, BaseModel):
        needed = {"name", "function", "content"}
        return {name: (it.annotation, it.is_required() or name in needed) for name, it in kind.model_fields.items()}
    hints = typing_extensions.get_type_hints(kind, include_extras=True)
    needed = {"type", "schema", "content"} if "role" in hints else {"type", "schema"}
    return {name: (hint, "Required[" in str(hint)[:40] or name in needed) for name, hint in hints.items()}


def variants(kind: Any) -> Iterator[tuple[Any, bool]]:
    """The alternatives of a type, and whether each is the item of a list."""
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin in (typing.Union, types.UnionType):
        yield from (one for argument in arguments if argument is not type(None) for one in variants(argument))
    elif origin in (typing_extensions.Required, typing_extensions.NotRequired, typing.Annotated):
        yield from variants(arguments[0])
    elif arguments and origin is not typing.Literal and not issubclass(origin, Mapping):
        yield from ((item, True) for item, _ in variants(arguments[0]))
    else:
        yield (str if kind is ollama.Image else kind), False


def values(kind: Any) -> list[Any]:
    if is_object(kind):
        return [smallest(kind, 0), smallest(kind, 1)]
    if typing.get_origin(kind) is typing.Literal:
        return list(typing.get_args(kind))[:4]
    plain = {str: ["x", "y"], int: [1, 2], float: [0.5, 0.25], bool: [True, False]}
    return plain.get(kind, [{"type": "object"}, {"type": "object", "title": "y"}])


def samples(name: str, kind: Any) -> list[Any]:
    if name in SCHEMAS:
        return values(dict)
    alternatives = sorted(variants(kind), key=lambda one: "PlainText" not in str(one[0]))[:2]
    found = [[value] if is_item else value for one, is_item in alternatives for value in values(one)]
    if not is_object(alternatives[0][0]):
        found = (TEXTS if found[0] == "x" or name == "model" else OBJECTS).get(name, found)
    return [value for at, value in enumerate(found) if value not in found[:at]]


def smallest(kind: Any, choice: int) -> dict[str, Any]:
    required = {name: samples(name, hint) for name, (hint, is_required) in fields(kind).items() if is_required}
    return {name: all[min(choice, len(all) - 1)] for name, all in required.items()}


def is_container(name: str, kind: Any) -> bool:
    """Whether a field holds only objects, which get lines of their own."""
    kinds = [one for one, _ in variants(kind)]
    is_plain = any(one is str or typing.get_origin(one) is typing.Literal for one in kinds)
    return name not in SCHEMAS and not is_plain and any(map(is_object, kinds))


def visit(route: str, kind: Any, at: str, place: Callable[[Any], Any], seen: set[Any]) -> None:
    """`place` gives the fields of a request that has an object of this type `at` its path."""
    name, own = kind.__name__, smallest(kind, 0) if at else {}
    is_whole = bool(WHOLE.search(name))
    if is_whole and not own:
        own = {field: samples(field, hint)[0] for field, (hint, _) in fields(kind).items()}
    key = (route, name.removeprefix("Beta"), "" if is_whole else f"{at} {sorted(fields(kind))}")
    if at and key in seen:
        return
    seen.add(key)
    listed = {} if is_whole else fields(kind)
    sampled = {field: samples(field, hint) for field, (hint, _) in listed.items() if not is_container(field, hint)}
    # A constant only tells the object's type.
    sampled = {field: all for field, all in sampled.items() if not at or [own.get(field)] != all}
    line = {"route": route, "at": at, "type": name, "body": place(own), "fields": sampled}
    print(json.dumps(line, separators=(",", ":")))
    for field, (hint, _) in listed.items():
        for inner, is_item in variants(hint):
            if is_object(inner) and field not in SCHEMAS:
                path = f"{at}.{field}".lstrip(".") + "[0]" * is_item

                def inside(value: Any, field: str = field, is_item: bool = is_item) -> Any:
                    return place(own | {field: [value] if is_item else value})

                visit(route, inner, path, inside, seen)


if __name__ == "__main__":
    visited: set[Any] = set()
    for path, root in ROOTS:
        visit(path, root, "", lambda value: value, visited)
