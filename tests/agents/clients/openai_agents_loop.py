"""Runs the tool loop with openai-agents. frameworks.py describes the arguments and the output."""

import asyncio
import json
import sys
from typing import Any

from agents import Agent, OpenAIChatCompletionsModel, OpenAIResponsesModel, Runner, function_tool, set_tracing_disabled
from openai import AsyncOpenAI
from pydantic import BaseModel


class Weather(BaseModel):
    city: str
    celsius: int


class Converted(BaseModel):
    fahrenheit: int


async def loop(url: str, api: str, streams: bool) -> dict[str, Any]:
    calls: list[str] = []

    @function_tool
    def thermometer(city: str) -> str:
        """Measures the temperature."""
        calls.append(city)
        return "minus seven"

    async def run(agent: Agent, question: str, **options: Any) -> Any:
        if not streams:
            return await Runner.run(agent, question, **options)
        result = Runner.run_streamed(agent, question, **options)
        async for _ in result.stream_events():
            pass
        return result

    client = AsyncOpenAI(base_url=f"{url}/v1", api_key="unused", max_retries=0)
    model = (OpenAIResponsesModel if api == "responses" else OpenAIChatCompletionsModel)("coel", client)
    agent = Agent(name="weather", instructions="Be brief.", model=model, tools=[thermometer], output_type=Weather)
    first = await run(agent, "How cold is Oslo?")
    outcome = {"calls": calls, "result": first.final_output_as(Weather, True).model_dump()}
    if api == "responses":
        converter = agent.clone(output_type=Converted)
        second = await run(converter, "And in Fahrenheit?", previous_response_id=first.last_response_id)
        outcome["follow_up"] = second.final_output_as(Converted, True).model_dump()
    return outcome


set_tracing_disabled(True)
print(json.dumps(asyncio.run(loop(sys.argv[1], sys.argv[2], sys.argv[3] == "streamed"))))
