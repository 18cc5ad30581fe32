"""Talks to a coel node with the unmodified `ollama` client from PyPI.

    python ollama_client.py BASE_URL DEFAULT SHORT ALIAS

DEFAULT is the bundled model. SHORT is a copy of it with a context of 256 tokens, and ALIAS is another name for SHORT.
Both are loaded. The script prints each check that passes, and stops with a traceback at the first that fails.
"""

import json
import sys
import time
from collections.abc import Callable
from typing import Literal

import ollama
from pydantic import BaseModel

HOST, DEFAULT, SHORT, ALIAS = sys.argv[1:]
FRANCE = "What is the capital of France?"
QUESTION = [{"role": "user", "content": FRANCE}]
GREEDY = ollama.Options(temperature=0, num_predict=24)
HANG_SECONDS = 120
client = ollama.Client(host=HOST, timeout=HANG_SECONDS)


def refused(status: int, words: str, call: Callable[[], object]) -> None:
    try:
        reply = call()
    except ollama.ResponseError as error:
        assert error.status_code == status and words in error.error, error
    else:
        raise AssertionError(f"expected {status}, got {reply}")


def wait_until_loaded(*names: str) -> None:
    deadline = time.monotonic() + HANG_SECONDS
    while (loaded := [model.model for model in client.ps().models]) != [f"{name}:latest" for name in names]:
        assert time.monotonic() < deadline, loaded
        time.sleep(0.05)


def listing() -> None:
    default, short, alias = client.list().models
    assert [default.model, short.model, alias.model] == [f"{DEFAULT}:latest", f"{SHORT}:latest", ALIAS]
    assert default.digest != short.digest == alias.digest
    assert 32e6 < default.size < 34e6 and default.modified_at.year > 2020, default
    details = default.details
    assert (details.family, details.parameter_size, details.quantization_level) == ("qwen2moe", "16.1M", "BF16"), (
        details
    )
    shown = client.show(ALIAS)
    assert shown.capabilities == ["completion", "tools"], shown
    assert shown.modelinfo[f"{shown.modelinfo['general.architecture']}.context_length"] == 256, shown
    wait_until_loaded(DEFAULT, SHORT)
    assert all(model.size > 0 and model.context_length >= 256 for model in client.ps().models), client.ps()


def chat() -> None:
    whole = client.chat(f"{DEFAULT}:latest", QUESTION, options=GREEDY, think=False, logprobs=True, top_logprobs=2)
    assert "Paris" in whole.message.content and (whole.done, whole.done_reason) == (True, "stop"), whole
    assert whole.total_duration > whole.prompt_eval_duration + whole.eval_duration > 0, whole
    assert len(whole.logprobs[0].top_logprobs) == 2, whole
    *pieces, last = client.chat(DEFAULT, QUESTION, options=GREEDY, stream=True)
    assert "".join(piece.message.content for piece in pieces) == whole.message.content and len(pieces) > 1, pieces
    assert (last.done, last.prompt_eval_count, last.eval_count) == (True, whole.prompt_eval_count, whole.eval_count)
    cut = client.chat(ALIAS, QUESTION, options={"temperature": 0, "num_predict": 2})
    assert (cut.model, cut.done_reason, cut.eval_count) == (ALIAS, "length", 2), cut
    stopped = client.chat(SHORT, QUESTION, options={"temperature": 0, "stop": ["Paris"]})
    assert stopped.message.content == whole.message.content.partition("Paris")[0], stopped


def long_chat() -> None:
    history = [*QUESTION, {"role": "assistant", "content": "The capital of France is Paris."}] * 12 + QUESTION
    whole, cut = (client.chat(model, history, options=GREEDY) for model in (DEFAULT, ALIAS))
    # Truncation drops a block of the history, and keeps at least a third of what fits.
    assert (256 - 24) // 3 < cut.prompt_eval_count <= 256 - 24 < 256 < whole.prompt_eval_count, (whole, cut)
    refused(400, "prompt is too long", lambda: client.generate(SHORT, FRANCE * 60))


def generate() -> None:
    first = client.generate(DEFAULT, FRANCE, options=GREEDY)
    assert "Paris" in first.response, first
    raw = f"<|im_start|>user\n{FRANCE}<|im_end|>\n<|im_start|>assistant\n"
    *pieces, last = client.generate(DEFAULT, raw, raw=True, options=GREEDY, stream=True)
    assert "".join(piece.response for piece in pieces) == first.response and last.context is None, pieces
    second = client.generate(DEFAULT, "And of Italy?", system="Be brief.", context=first.context, options=GREEDY)
    turns = [("system", "Be brief."), ("user", FRANCE), ("assistant", first.response), ("user", "And of Italy?")]
    same = client.chat(DEFAULT, [{"role": role, "content": text} for role, text in turns], options=GREEDY)
    assert (second.response, second.prompt_eval_count) == (same.message.content, same.prompt_eval_count), (second, same)


class Answer(BaseModel, extra="forbid"):
    city: Literal["Paris", "Rome"]


def get_weather(city: str) -> str:
    """Reports the weather.

    Args:
        city: The name of the city
    """
    return f"It rains in {city}."


def formats_and_tools() -> None:
    reply = client.chat(
        DEFAULT, QUESTION, format=Answer.model_json_schema(), options={"temperature": 0, "num_predict": 64}
    )
    Answer.model_validate_json(reply.message.content)
    assert client.generate(DEFAULT, FRANCE, format="json", options=GREEDY).response.lstrip().startswith("{")

    # This model was not trained to call tools, so a schema makes it write the call. Token 61 is `[`, which chooses
    # the schema over a call with free arguments.
    biased = {"temperature": 0, "num_predict": 96, "logit_bias": {"61": 100}}
    asked = {"model": DEFAULT, "tools": [get_weather], "options": biased}
    written = {"const": [{"name": "get_weather", "arguments": {"city": "Paris"}}]}
    called = client.chat(messages=QUESTION, format=written, **asked)
    (call,) = called.message.tool_calls
    assert [json.loads(call.function.model_dump_json())] == written["const"], called
    stream = client.chat(messages=QUESTION, format=written, stream=True, **asked)
    assert [call for piece in stream for call in piece.message.tool_calls or []] == [call]
    result = {"role": "tool", "tool_name": call.function.name, "content": get_weather(**call.function.arguments)}
    answered = client.chat(messages=[*QUESTION, called.message, result], **asked | {"options": GREEDY})
    assert answered.prompt_eval_count > called.prompt_eval_count + called.eval_count, (called, answered)


def loading() -> None:
    assert client.generate(SHORT, keep_alive=0).done_reason == "unload"
    assert f"{SHORT}:latest" not in [model.model for model in client.ps().models]
    assert client.show(SHORT).details.family == "qwen2moe" and len(client.list().models) == 3
    assert client.chat(ALIAS, keep_alive="10m").done_reason == "load"
    assert f"{SHORT}:latest" in [model.model for model in client.ps().models]
    for _ in range(2):
        # The second request finds the model unloaded.
        pieces = client.generate(SHORT, FRANCE, options=GREEDY, keep_alive=0, stream=True)
        assert "Paris" in "".join(piece.response for piece in pieces)
        wait_until_loaded(DEFAULT)


def pulling() -> None:
    assert client.pull(DEFAULT).status == "success"
    assert [step.status for step in client.pull(ALIAS, stream=True)] == ["pulling manifest", "success"]


def options() -> None:
    def reply(**given: float) -> str:
        # The likeliest next token is " the", which occurs earlier in the prompt.
        story = "Once upon a time there was a little dog who liked to play in the park. " * 6
        prompt = f"The capital of France is Paris.\n{story}\nThe capital of France is"
        return client.generate(DEFAULT, prompt, raw=True, options={"temperature": 0, "num_predict": 1} | given).response

    assert reply() == reply(temperature=5, top_k=1) == reply(repeat_penalty=20, repeat_last_n=2)
    assert reply() != reply(repeat_penalty=20, repeat_last_n=-1)


def errors() -> None:
    refused(404, "not found", lambda: client.chat("absent", QUESTION))
    refused(404, "not found", lambda: list(client.generate("absent", FRANCE, stream=True)))
    refused(404, SHORT, lambda: client.show("absent"))
    refused(400, "text only", lambda: client.generate(DEFAULT, FRANCE, images=[b"picture"]))
    refused(400, "does not support insert", lambda: client.generate(DEFAULT, "def f(", suffix="):"))
    refused(403, "--api-pull", lambda: client.pull("coel/absent"))
    refused(400, "does not support embeddings", lambda: client.embed(SHORT, FRANCE))


for check in (listing, chat, long_chat, generate, formats_and_tools, loading, pulling, options, errors):
    check()
    print(f"{check.__name__}: ok", flush=True)
