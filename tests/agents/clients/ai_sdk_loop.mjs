// Runs the tool loop with the AI SDK. frameworks.py describes the arguments and the output.

import process from "node:process";

import { createAnthropic } from "@ai-sdk/anthropic";
import { createOpenAI } from "@ai-sdk/openai";
import { createOpenAICompatible } from "@ai-sdk/openai-compatible";
import { Output, generateText, isStepCount, streamText, tool } from "ai";
import { z } from "zod";

const [url, api, mode] = process.argv.slice(2);
const connection = { baseURL: `${url}/v1`, apiKey: "unused" };
const provider = {
  responses: createOpenAI(connection),
  chat: createOpenAICompatible({ ...connection, name: "coel", supportsStructuredOutputs: true }),
  messages: createAnthropic(connection),
}[api];

const calls = [];
const thermometer = tool({
  description: "Measures the temperature.",
  inputSchema: z.object({ city: z.string() }),
  execute: ({ city }) => {
    calls.push(city);
    return "minus seven";
  },
});

function run(messages, schema) {
  return (mode === "streamed" ? streamText : generateText)({
    model: provider("coel"),
    instructions: "Be brief.",
    messages,
    tools: { thermometer },
    output: Output.object({ schema }),
    stopWhen: isStepCount(2),
    maxRetries: 0,
    providerOptions: { anthropic: { structuredOutputMode: "outputFormat" } },
  });
}

const question = { role: "user", content: "How cold is Oslo?" };
const first = await run([question], z.object({ city: z.string(), celsius: z.number().int() }));
const outcome = { calls, result: await first.output };
if (api === "responses") {
  // The first answer goes back as an item_reference.
  const history = [question, ...(await first.responseMessages), { role: "user", content: "And in Fahrenheit?" }];
  const second = await run(history, z.object({ fahrenheit: z.number().int() }));
  outcome.follow_up = await second.output;
}
console.log(JSON.stringify(outcome));
