"""Checks a node that serves ibm-granite/granite-3.1-1b-a400m-instruct, with the unmodified `openai` client.

    python published_model.py BASE_URL

BASE_URL is the node's address, with or without /v1. A key is read from OPENAI_API_KEY if the node requires one.
Prints one line per check. Exit code: 0 if all pass, 1 if one fails, 2 for wrong usage.
"""

import argparse
import json
import os
import sys
from collections.abc import Callable

import openai
from openai.types.chat import (
    ChatCompletionFunctionToolParam,
    ChatCompletionMessage,
    ChatCompletionMessageParam,
    ChatCompletionToolChoiceOptionParam,
)

MAX_TOKENS = 100
QUESTION: ChatCompletionMessageParam = {"role": "user", "content": "What is the weather in Boston?"}
WEATHER: ChatCompletionFunctionToolParam = {
    "type": "function",
    "function": {
        "name": "get_weather",
        "description": "Get the current weather in a city.",
        "parameters": {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]},
    },
}


class Checks:
    """Each check returns what the model wrote, or raises."""

    def __init__(self, client: openai.OpenAI) -> None:
        self.completions = client.chat.completions
        self.model = client.models.list().data[0].id

    def chat(self) -> str:
        reply = self.completions.create(
            model=self.model,
            messages=[{"role": "user", "content": "What is the capital of Australia?"}],
            temperature=0,
            max_tokens=MAX_TOKENS,
        )
        text = reply.choices[0].message.content or ""
        assert "Canberra" in text, text
        return text

    def call(self, choice: ChatCompletionToolChoiceOptionParam) -> ChatCompletionMessage:
        reply = self.completions.create(
            model=self.model,
            messages=[QUESTION],
            tools=[WEATHER],
            tool_choice=choice,
            temperature=0,
            max_tokens=MAX_TOKENS,
        )
        assert reply.choices[0].finish_reason == "tool_calls", reply.choices[0]
        return reply.choices[0].message

    def tool_call(self) -> str:
        return boston(self.call("auto"))

    def required_tool_call(self) -> str:
        return boston(self.call("required"))

    def named_tool_call(self) -> str:
        return boston(self.call({"type": "function", "function": {"name": "get_weather"}}))

    def streamed_tool_call(self) -> str:
        with self.completions.stream(
            model=self.model, messages=[QUESTION], tools=[WEATHER], temperature=0, max_tokens=MAX_TOKENS
        ) as stream:
            choice = stream.get_final_completion().choices[0]
        assert choice.finish_reason == "tool_calls", choice
        return boston(choice.message)

    def history(self) -> list[ChatCompletionMessageParam]:
        """A chat that ends with the result of the model's call."""
        call = (self.call("auto").tool_calls or [])[0]
        assert call.type == "function", call
        return [
            QUESTION,
            {
                "role": "assistant",
                "content": None,
                "tool_calls": [
                    {
                        "id": call.id,
                        "type": "function",
                        "function": {"name": call.function.name, "arguments": call.function.arguments},
                    }
                ],
            },
            {"role": "tool", "tool_call_id": call.id, "content": '{"temperature_celsius": 17, "sky": "cloudy"}'},
        ]

    def tool_result(self) -> str:
        reply = self.completions.create(
            model=self.model, messages=self.history(), tools=[WEATHER], temperature=0, max_tokens=MAX_TOKENS
        )
        message = reply.choices[0].message
        text = message.content or ""
        assert "17" in text and not message.tool_calls, message
        return text

    def typed_tool_result(self) -> str:
        schema = {"type": "object", "properties": {"celsius": {"type": "integer"}}, "required": ["celsius"]}
        reply = self.completions.create(
            model=self.model,
            messages=self.history(),
            tools=[WEATHER],
            response_format={
                "type": "json_schema",
                "json_schema": {"name": "weather", "schema": {**schema, "additionalProperties": False}},
            },
            temperature=0,
            max_tokens=MAX_TOKENS,
        )
        message = reply.choices[0].message
        text = message.content or ""
        assert not message.tool_calls and json.loads(text) == {"celsius": 17}, message
        return text


def boston(message: ChatCompletionMessage) -> str:
    """The arguments of the message's one call, which must ask for the weather in Boston."""
    assert message.tool_calls and len(message.tool_calls) == 1 and not message.content, message
    call = message.tool_calls[0]
    assert call.type == "function" and call.function.name == "get_weather", call
    assert json.loads(call.function.arguments) == {"city": "Boston"}, call
    return call.function.arguments


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("base_url")
    base_url = parser.parse_args().base_url.rstrip("/").removesuffix("/v1") + "/v1"
    checks = Checks(openai.OpenAI(base_url=base_url, api_key=os.environ.get("OPENAI_API_KEY", "none"), max_retries=0))
    steps: list[Callable[[], str]] = [
        checks.chat,
        checks.tool_call,
        checks.streamed_tool_call,
        checks.required_tool_call,
        checks.named_tool_call,
        checks.tool_result,
        checks.typed_tool_result,
    ]
    failed = False
    for step in steps:
        try:
            print(f"ok {step.__name__}: {step()!r}")
        except (AssertionError, openai.OpenAIError, ValueError) as error:
            failed = True
            print(f"FAILED {step.__name__}: {error!r}")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
