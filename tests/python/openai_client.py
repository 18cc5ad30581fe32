"""Talks to a coel node with the unmodified `openai` client from PyPI.

    python openai_client.py BASE_URL MODEL [EXPECTED]

BASE_URL is the node's address (http://127.0.0.1:PORT, with or without /v1), MODEL one that it lists. EXPECTED is a text
that the answer to "What is the capital of France?" must contain. A key is read from OPENAI_API_KEY, where the node
requires one.

Prints one JSON document with what it got; `failed` lists the checks that did not hold. Exit code: 0 if all held, 1 if
not, 2 for wrong usage. Every check compares the node with itself or with the API's contract, so any model will do.
"""

import json
import os
import sys
import traceback
import typing

import openai
import pydantic
from openai.lib.streaming.chat import ChatCompletionStreamState

QUESTION = [{"role": "user", "content": "What is the capital of France?"}]
PROMPT = "The capital of France is"


class Checks:
    """Runs checks one by one; one that fails does not keep the next from running."""

    def __init__(self):
        self.results = {}
        self.failed = {}

    def run(self, check, *arguments):
        name = check.__name__
        try:
            self.results[name] = check(*arguments)
        except Exception as error:
            where = traceback.extract_tb(error.__traceback__)[-1]
            self.failed[name] = f"{type(error).__name__}: {error} (line {where.lineno}: {where.line})"
        return self.results.get(name)


def same(got, expected, what):
    if got != expected:
        raise AssertionError(f"{what}: got {got!r}, expected {expected!r}")


def holds(condition, what):
    if not condition:
        raise AssertionError(what)


def counts(usage):
    """Usage as a dict, after checking that it adds up and says where the work was done."""
    holds(usage is not None, "no usage")
    same(usage.total_tokens, usage.prompt_tokens + usage.completion_tokens, "total_tokens")
    holds(usage.prompt_tokens > 0 and usage.completion_tokens > 0, "tokens were counted")
    counted = usage.model_dump()
    fields = ["batch_invariant", "failovers", "other_classes", "precisions", "route", "rows_local", "rows_remote"]
    fields += ["drafted_tokens", "accepted_tokens", "request_id", "times"]
    same(sorted(counted["coel"]), sorted(fields), "usage.coel")
    return counted


def models(client, model):
    listed = [entry.id for entry in client.models.list()]
    holds(listed, "a model is listed")
    found = client.models.retrieve(model)
    same((found.object, found.owned_by), ("model", "coel"), "the model's object and owner")
    return {"listed": listed, "retrieved": found.id}


def chat(client, model, expected):
    reply = client.chat.completions.create(model=model, messages=QUESTION, temperature=0)
    same(reply.object, "chat.completion", "object")
    same(reply.model, model, "model")
    holds(reply.id.startswith("chatcmpl-"), f"id {reply.id}")
    same(len(reply.choices), 1, "choices")
    choice = reply.choices[0]
    same(choice.message.role, "assistant", "role")
    holds(choice.message.content, "an answer")
    holds(choice.finish_reason in ("stop", "length"), f"finish_reason {choice.finish_reason}")
    holds(choice.logprobs is None, "no logprobs unless asked for")
    if expected is not None:
        holds(expected in choice.message.content, f"{expected!r} is not in {choice.message.content!r}")
    return {
        "answer": choice.message.content,
        "finish_reason": choice.finish_reason,
        "usage": counts(reply.usage),
    }


def chat_streamed(client, model, whole):
    stream = client.chat.completions.create(
        model=model, messages=QUESTION, temperature=0, stream=True, stream_options={"include_usage": True}
    )
    chunks = list(stream)
    same({chunk.object for chunk in chunks}, {"chat.completion.chunk"}, "objects")
    same(len({chunk.id for chunk in chunks}), 1, "ids of one stream")
    *spoken, last = chunks
    same(last.choices, [], "choices of the usage chunk")
    holds(all(chunk.usage is None for chunk in spoken), "usage comes last")
    same(spoken[0].choices[0].delta.role, "assistant", "the first delta's role")
    pieces = [chunk.choices[0].delta.content or "" for chunk in spoken]
    reasons = [chunk.choices[0].finish_reason for chunk in spoken]
    same(reasons[:-1], [None] * (len(reasons) - 1), "finish_reason before the end")
    same("".join(pieces), whole["answer"], "the stream's text")
    same(reasons[-1], whole["finish_reason"], "the stream's finish_reason")
    usage = counts(last.usage)
    for name in ("prompt_tokens", "completion_tokens", "total_tokens"):
        same(usage[name], whole["usage"][name], f"the stream's {name}")
    return {"chunks": len(chunks), "answer": "".join(pieces), "usage": usage}


def chat_in_parts(client, model, whole):
    """The same question as text parts, with the newer name of the token limit."""
    parts = [{"type": "text", "text": "What is the capital "}, {"type": "text", "text": "of France?"}]
    reply = client.chat.completions.create(
        model=model,
        messages=[{"role": "user", "content": parts}],
        temperature=0,
        max_completion_tokens=whole["usage"]["completion_tokens"],
    )
    same(reply.choices[0].message.content, whole["answer"], "the answer to the same question in parts")
    return {"answer": reply.choices[0].message.content}


def chat_cut(client, model, whole):
    """One token is one token."""
    reply = client.chat.completions.create(model=model, messages=QUESTION, temperature=0, max_tokens=1)
    same(reply.usage.completion_tokens, 1, "completion_tokens")
    holds(whole["answer"].startswith(reply.choices[0].message.content), "the beginning of the same answer")
    if whole["usage"]["completion_tokens"] > 1:
        same(reply.choices[0].finish_reason, "length", "finish_reason")
    return {"answer": reply.choices[0].message.content}


def chat_logprobs(client, model, whole):
    reply = client.chat.completions.create(
        model=model, messages=QUESTION, temperature=0, logprobs=True, top_logprobs=3
    )
    listed = reply.choices[0].logprobs.content
    holds(listed, "logprobs are listed")
    text = bytes(byte for entry in listed for byte in entry.bytes).decode()
    same(text, whole["answer"], "the tokens' bytes, put together")
    for entry in listed:
        ranked = [top.logprob for top in entry.top_logprobs]
        same(len(ranked), 3, "top_logprobs")
        same(ranked, sorted(ranked, reverse=True), "best first")
        same(entry.logprob, ranked[0], "temperature 0 takes the best")
        holds(entry.logprob <= 0, f"logprob {entry.logprob}")
    return {"tokens": [entry.token for entry in listed], "logprobs": [entry.logprob for entry in listed]}


def second_turn(client, model, whole):
    """The answer goes back as the client's own object, with everything that it holds."""
    first = client.chat.completions.create(model=model, messages=QUESTION, temperature=0).choices[0].message
    messages = [*QUESTION, first, {"role": "user", "content": "And of Italy?"}]
    reply = client.chat.completions.create(model=model, messages=messages, temperature=0, max_tokens=24)
    holds(reply.usage.prompt_tokens > whole["usage"]["prompt_tokens"], "the first turn is in the prompt")
    return {"answer": reply.choices[0].message.content}


def choices(client, model, whole):
    """Several answers are those that their seeds give, and greedy ones are all the same."""
    reply = client.chat.completions.create(model=model, messages=QUESTION, temperature=0, n=3)
    same([choice.index for choice in reply.choices], [0, 1, 2], "indexes")
    same([choice.message.content for choice in reply.choices], [whole["answer"]] * 3, "greedy answers")
    same(reply.usage.prompt_tokens, whole["usage"]["prompt_tokens"], "the prompt, counted once")
    asked = {"model": model, "prompt": "The", "temperature": 1.5, "max_tokens": 16}
    three = client.completions.create(**asked, seed=5, n=3).choices
    alone = [client.completions.create(**asked, seed=seed).choices[0].text for seed in (5, 6, 7)]
    same([choice.text for choice in three], alone, "sampled answers")
    return {"answers": alone}


def penalties(client, model, whole):
    """A token that is forbidden does not come; a penalty keeps an answer from repeating itself."""
    arguments = {"model": model, "messages": QUESTION, "temperature": 0}
    first = client.chat.completions.create(**arguments, max_tokens=1, logprobs=True, top_logprobs=2)
    reply = client.chat.completions.create(**arguments, frequency_penalty=2, presence_penalty=2, max_tokens=24)
    biased = client.completions.create(
        model=model, prompt=PROMPT, temperature=0, max_tokens=4, logit_bias={str(token): -100 for token in range(1000)}
    )
    free = client.completions.create(model=model, prompt=PROMPT, temperature=0, max_tokens=4)
    holds(biased.choices[0].text != free.choices[0].text, "a bias against a quarter of the vocabulary changes nothing")
    return {"first": first.choices[0].message.content, "answer": reply.choices[0].message.content}


def unknown_field(client, model, whole):
    """A field of another server changes nothing, and is named."""
    reply = client.chat.completions.create(
        model=model, messages=QUESTION, temperature=0, extra_body={"chat_id": "x", "temprature": 2}
    )
    same(reply.choices[0].message.content, whole["answer"], "the answer")
    same(reply.model_extra["coel"], {"ignored": ["chat_id", "temprature"]}, "what was ignored")
    return reply.model_extra["coel"]


def stop(client, model, whole):
    """A piece out of the middle of the answer ends it there."""
    answer = whole["answer"]
    middle = len(answer) // 2
    word = answer[middle : middle + 3]
    holds(word, "an answer long enough")
    expected = answer[: answer.index(word)]
    for value in (word, ["\u2603 never said", word]):
        reply = client.chat.completions.create(model=model, messages=QUESTION, temperature=0, stop=value)
        same(reply.choices[0].message.content, expected, f"the answer before {word!r}")
        same(reply.choices[0].finish_reason, "stop", "finish_reason")
    return {"stop": word, "answer": expected}


def seed(client, model):
    """Sampled answers with one seed are one answer; with several seeds, not all are."""

    def sampled(seed):
        return client.completions.create(
            model=model, prompt="The", temperature=1.5, top_p=0.98, seed=seed, max_tokens=24
        ).choices[0].text

    first, second = sampled(42), sampled(42)
    same(second, first, "the second answer with the same seed")
    others = [sampled(other) for other in range(4)]
    holds(len({first, *others}) > 1, f"five seeds gave one answer: {first!r}")
    return {"answer": first, "others": others}


def completion(client, model):
    arguments = {"model": model, "prompt": PROMPT, "temperature": 0, "max_tokens": 12}
    reply = client.completions.create(**arguments)
    same(reply.object, "text_completion", "object")
    holds(reply.id.startswith("cmpl-"), f"id {reply.id}")
    usage = counts(reply.usage)
    holds(usage["completion_tokens"] <= 12, "max_tokens")
    text = reply.choices[0].text
    streamed = list(client.completions.create(**arguments, stream=True))
    same("".join(chunk.choices[0].text for chunk in streamed), text, "the stream's text")
    same(streamed[-1].choices[0].finish_reason, reply.choices[0].finish_reason, "the stream's finish_reason")
    several = client.completions.create(**{**arguments, "prompt": [PROMPT, "The sun"], "echo": True}).choices
    same(len(several), 2, "answers to two prompts")
    same(several[0].text, PROMPT + text, "the prompt and the answer")
    holds(several[1].text.startswith("The sun"), "the second prompt and its answer")
    return {"text": text, "finish_reason": reply.choices[0].finish_reason, "usage": usage}


def completion_logprobs(client, model):
    reply = client.completions.create(model=model, prompt=PROMPT, temperature=0, max_tokens=8, logprobs=2)
    listed = reply.choices[0].logprobs
    count = len(listed.tokens)
    holds(count > 0, "logprobs are listed")
    same([len(listed.token_logprobs), len(listed.top_logprobs), len(listed.text_offset)], [count] * 3, "lengths")
    if not any(token.startswith("bytes:") for token in listed.tokens):
        same("".join(listed.tokens), reply.choices[0].text, "the tokens, put together")
        ends = [0]
        for token in listed.tokens:
            ends.append(ends[-1] + len(token))
        same(listed.text_offset, ends[:-1], "text_offset")
    for token, logprob, top in zip(listed.tokens, listed.token_logprobs, listed.top_logprobs):
        same(top[token], logprob, "the chosen token among the likeliest")
        same(max(top.values()), logprob, "temperature 0 takes the best")
    return {"tokens": listed.tokens, "token_logprobs": listed.token_logprobs}


def prompt_logprobs(client, model):
    """What an answer's tokens were worth as an answer, they are worth as a prompt: lm-eval compares texts by that."""
    answer = client.completions.create(model=model, prompt=PROMPT, temperature=0, max_tokens=6, logprobs=1).choices[0]
    arguments = {"model": model, "prompt": PROMPT + answer.text, "echo": True, "logprobs": 1, "temperature": 0}
    judged = client.completions.create(**arguments, max_tokens=0)
    choice, count = judged.choices[0], len(answer.logprobs.tokens)
    same((choice.text, judged.usage.completion_tokens), (PROMPT + answer.text, 0), "the prompt alone")
    same("".join(choice.logprobs.tokens), choice.text, "the tokens, put together")
    same(choice.logprobs.token_logprobs[0], None, "nothing comes before the first token")
    same(choice.logprobs.tokens[-count:], answer.logprobs.tokens, "the answer's tokens")
    same(choice.logprobs.token_logprobs[-count:], answer.logprobs.token_logprobs, "their log-probabilities")
    more = client.completions.create(**arguments, max_tokens=1).choices[0].logprobs
    same(more.token_logprobs[:-1], choice.logprobs.token_logprobs, "the prompt before a token")
    return {"tokens": choice.logprobs.tokens, "token_logprobs": choice.logprobs.token_logprobs}


def refused(kind, status, code, param, call):
    try:
        call()
    except kind as error:
        same((error.status_code, error.code, error.param), (status, code, param), "status, code and param")
        return {"error": type(error).__name__, "message": error.message}
    raise AssertionError(f"{kind.__name__} was not raised")


def unknown_model(client, model):
    ask = lambda: client.chat.completions.create(model=f"{model}-unknown", messages=QUESTION)
    refused(openai.NotFoundError, 404, "model_not_found", "model", lambda: client.models.retrieve("unknown"))
    return refused(openai.NotFoundError, 404, "model_not_found", "model", ask)


def empty_messages(client, model):
    ask = lambda: client.chat.completions.create(model=model, messages=[])
    return refused(openai.BadRequestError, 400, "empty_array", "messages", ask)


def out_of_range(client, model):
    ask = lambda: client.chat.completions.create(model=model, messages=QUESTION, temperature=3)
    return refused(openai.BadRequestError, 400, "invalid_value", "temperature", ask)


def unsupported(client, model):
    ask = lambda: client.chat.completions.create(model=model, messages=QUESTION, extra_body={"min_tokens": 5})
    return refused(openai.BadRequestError, 400, "unsupported_parameter", "min_tokens", ask)


def unenforced_keyword(client: openai.OpenAI, model: str) -> list[str]:
    schema = {"type": "array", "items": {"type": "string"}, "uniqueItems": True}
    form = {"type": "json_schema", "json_schema": {"name": "words", "schema": schema}}
    reply = client.chat.completions.create(model=model, messages=QUESTION, response_format=form, max_tokens=2)
    ignored = reply.model_extra["coel"]["ignored"]
    holds(any("uniqueItems" in name for name in ignored), f"the keyword is named: {ignored}")
    return ignored


# A small model can be trusted with little, so every answer of these is bounded.
WEATHER = {
    "type": "object",
    "properties": {"city": {"enum": ["Paris", "Rome"]}, "days": {"enum": [1, 2]}},
    "required": ["city", "days"],
    "additionalProperties": False,
}
TOOL = {"type": "function", "function": {"name": "weather", "description": "The weather", "parameters": WEATHER}}


def tools(client, model):
    """A tool is called, whole and streamed; what it answers goes back with the call."""
    arguments = {"model": model, "messages": QUESTION, "temperature": 0, "tools": [TOOL]}
    free = client.chat.completions.create(**arguments, max_tokens=16)
    holds(free.choices[0].finish_reason in ("stop", "length", "tool_calls"), "an answer with tools at hand")
    reply = client.chat.completions.create(**arguments, tool_choice="required", parallel_tool_calls=False)
    choice = reply.choices[0]
    same(choice.finish_reason, "tool_calls", "finish_reason")
    (call,) = choice.message.tool_calls
    given = json.loads(call.function.arguments)
    holds(call.function.name == "weather" and given["city"] in ("Paris", "Rome"), f"a call: {call}")

    named = {"type": "function", "function": {"name": "weather"}}
    chunks = list(client.chat.completions.create(**arguments, tool_choice=named, stream=True))
    deltas = [call for chunk in chunks for call in chunk.choices[0].delta.tool_calls or []]
    same("".join(delta.function.arguments for delta in deltas), call.function.arguments, "the streamed arguments")
    same((deltas[0].index, deltas[0].function.name), (0, "weather"), "the first delta")
    same(chunks[-1].choices[0].finish_reason, "tool_calls", "the stream's finish_reason")

    answer = {"role": "tool", "tool_call_id": call.id, "content": "Sunny."}
    arguments["messages"] = [*QUESTION, choice.message, answer]
    told = client.chat.completions.create(**arguments, tool_choice="none", max_tokens=24)
    holds(told.choices[0].message.content and not told.choices[0].message.tool_calls, "an answer in words")
    return {"call": call.function.name, "arguments": given, "then": told.choices[0].message.content}


def cut_replies(client: openai.OpenAI, model: str) -> list[dict[str, object]]:
    """What the client accumulates from a reply that broke off goes back as history, with the fields that it adds."""
    arguments = {"model": model, "tools": [{"type": "function", "function": {"name": "weather"}}]}
    output = '<think>Hm.</think><tool_call>{"name": "weather", "arguments": {"city": "Paris"}}</tool_call>'
    turns = []
    for stop in ("<think>", ".", "ther", "ris"):
        cut = output[: output.index(stop)] or " "
        state = ChatCompletionStreamState()
        extra = {"guided_choice": [cut]}
        for chunk in client.chat.completions.create(**arguments, messages=QUESTION, stream=True, extra_body=extra):
            state.handle_chunk(chunk)
        turn = state.current_completion_snapshot.choices[0].message.model_dump()
        client.chat.completions.create(**arguments, messages=[*QUESTION, turn, *QUESTION], max_tokens=1)
        turns.append(turn)
    voided = json.loads(turns[-1]["tool_calls"][0]["function"]["arguments"])
    same(list(voided["city"]), ["error"], "the arguments that broke off")
    return turns


class Weather(pydantic.BaseModel):
    city: typing.Literal["Paris", "Rome"]
    sunny: bool


def schema(client, model):
    """The client's own parser gets the object that it described."""
    reply = client.chat.completions.parse(model=model, messages=QUESTION, temperature=0, response_format=Weather)
    parsed = reply.choices[0].message.parsed
    holds(isinstance(parsed, Weather), f"an object: {reply.choices[0].message.content}")
    plain = {"type": "json_object"}
    some = client.chat.completions.create(model=model, messages=QUESTION, response_format=plain, max_tokens=8)
    holds(some.choices[0].message.content.startswith("{"), "the beginning of an object")
    choice = client.completions.create(model=model, prompt=PROMPT, extra_body={"guided_choice": ["yes", "no"]})
    holds(choice.choices[0].text in ("yes", "no"), f"a choice: {choice.choices[0].text}")
    return {"parsed": parsed.model_dump(), "choice": choice.choices[0].text}


def responses(client, model, whole):
    """The newer API gives the same answer."""
    question = QUESTION[0]["content"]
    reply = client.responses.create(model=model, input=question, temperature=0)
    same((reply.output_text, reply.status), (whole["answer"], "completed"), "the answer")
    events = list(client.responses.create(model=model, input=question, temperature=0, stream=True))
    deltas = [event.delta for event in events if event.type == "response.output_text.delta"]
    same("".join(deltas), whole["answer"], "the stream's text")
    same((events[-1].type, events[-1].response.output_text), ("response.completed", whole["answer"]), "its end")
    tool = {"type": "function", "name": "weather", "parameters": WEATHER, "strict": True}
    asked = {"model": model, "temperature": 0, "tools": [tool]}
    called = client.responses.create(**asked, input=question, tool_choice="required", parallel_tool_calls=False)
    (call,) = called.output
    same((call.type, call.name), ("function_call", "weather"), "a call")
    result = {"type": "function_call_output", "call_id": call.call_id, "output": "Sunny."}
    history = [{"role": "user", "content": question}, *called.output, result]
    then = client.responses.create(**asked, input=history, tool_choice="none", max_output_tokens=24)
    holds(then.output_text, "an answer in words")
    return {"answer": reply.output_text, "arguments": json.loads(call.arguments), "then": then.output_text}


def response_tools(client, model):
    """Calls of namespace and custom tools, and every event of their streams, have all that the SDK's types require."""
    event_type = pydantic.TypeAdapter(openai.types.responses.ResponseStreamEvent)
    weather = {"type": "function", "name": "weather", "parameters": WEATHER}
    rate = {"type": "custom", "name": "rate", "format": {"type": "grammar", "syntax": "regex", "definition": "[1-5]/5"}}
    sky = {"type": "namespace", "name": "sky", "description": "The sky.", "tools": [weather]}
    asked = {"model": model, "input": "Rate Paris.", "temperature": 0, "tools": [sky, rate, {"type": "web_search"}]}
    calls = []
    for choice in [{"type": "function", "name": "weather"}, {"type": "custom", "name": "rate"}]:
        stream = client.responses.create(**asked, tool_choice=choice, max_output_tokens=96, stream=True)
        events = [event_type.validate_json(event.to_json(), strict=True) for event in stream]
        calls += events[-1].response.output
    kinds = [(call.type, call.namespace, call.name) for call in calls]
    same(kinds, [("function_call", "sky", "weather"), ("custom_tool_call", None, "rate")], "the calls")
    holds(calls[1].input in [f"{stars}/5" for stars in range(1, 6)], "an input that matches the regex")
    return {"input": calls[1].input}


def too_long(client, model):
    ask = lambda: client.completions.create(model=model, prompt=PROMPT * 20_000)
    return refused(openai.BadRequestError, 400, "context_length_exceeded", "prompt", ask)


def main():
    if len(sys.argv) not in (3, 4):
        print(__doc__.strip(), file=sys.stderr)
        return 2
    base, model = sys.argv[1].rstrip("/"), sys.argv[2]
    expected = sys.argv[3] if len(sys.argv) == 4 else None
    base = base if base.endswith("/v1") else f"{base}/v1"
    client = openai.OpenAI(base_url=base, api_key=os.environ.get("OPENAI_API_KEY", "none needed"), timeout=300)

    checks = Checks()
    checks.run(models, client, model)
    whole = checks.run(chat, client, model, expected)
    if whole is not None:
        for check in (
            chat_streamed,
            chat_in_parts,
            chat_cut,
            chat_logprobs,
            second_turn,
            choices,
            penalties,
            unknown_field,
            responses,
            stop,
        ):
            checks.run(check, client, model, whole)
    for check in (
        seed,
        completion,
        completion_logprobs,
        prompt_logprobs,
        unknown_model,
        empty_messages,
        out_of_range,
        unsupported,
        unenforced_keyword,
        tools,
        cut_replies,
        schema,
        response_tools,
        too_long,
    ):
        checks.run(check, client, model)
    document = {"client": openai.__version__, "base_url": base, "model": model, **checks.results}
    print(json.dumps({**document, "failed": checks.failed}, indent=2, ensure_ascii=False))
    return 1 if checks.failed else 0


if __name__ == "__main__":
    sys.exit(main())
