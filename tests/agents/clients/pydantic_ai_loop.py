"""Runs the tool loop with pydantic-ai. frameworks.py describes the arguments and the output."""

import asyncio
import json
import sys
from typing import Any

from pydantic import BaseModel
from pydantic_ai import Agent, NativeOutput, ToolOutput
from pydantic_ai.models import Model


class Weather(BaseModel):
    city: str
    celsius: int


def model(url: str, api: str) -> Model:
    # Each provider takes seconds to import.
    if api == "messages":
        from pydantic_ai.models.anthropic import AnthropicModel
        from pydantic_ai.providers.anthropic import AnthropicProvider

        return AnthropicModel("coel", provider=AnthropicProvider(base_url=url, api_key="unused"))
    from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
    from pydantic_ai.providers.openai import OpenAIProvider

    provider = OpenAIProvider(base_url=f"{url}/v1", api_key="unused")
    return (OpenAIResponsesModel if api == "responses" else OpenAIChatModel)("coel", provider=provider)


async def loop(url: str, api: str, streams: bool) -> dict[str, Any]:
    # By default the result is a call of a tool. One API covers the other way, a response format.
    as_tool = ToolOutput(Weather, name="report", description="Reports the temperature.")
    output = NativeOutput(Weather) if api == "responses" else as_tool
    agent = Agent(model(url, api), instructions="Be brief.", output_type=output, retries=0)
    calls: list[str] = []

    @agent.tool_plain
    def thermometer(city: str) -> str:
        """Measures the temperature."""
        calls.append(city)
        return "minus seven"

    if streams:
        async with agent.run_stream("How cold is Oslo?") as stream:
            result = await stream.get_output()
    else:
        result = (await agent.run("How cold is Oslo?")).output
    return {"calls": calls, "result": result.model_dump()}


print(json.dumps(asyncio.run(loop(sys.argv[1], sys.argv[2], sys.argv[3] == "streamed"))))
