// Asks the model over the API that every client uses, and follows its reply.

import { withImages } from "./images.js";
import { layerRange } from "./route.js";
import { events, post, refusal } from "./stream.js";
import { count, inline, list } from "./text.js";

/**
 * Fills in the `thought`, `reply`, `note` and `state` of `exchange`, which follows the `earlier` ones, and calls `changed` after each step.
 * The state ends as "done", "stopped" or "failed".
 */
export async function fetchReply(exchange, earlier, model, signal, changed) {
  try {
    const turns = [...earlier.filter(isAnswered).flatMap((one) => [asked(one), { role: "assistant", content: one.reply }]), asked(exchange)];
    const { messages, omitted } = withImages(turns, model);
    const request = { model: model?.id, messages, truncation: "auto", stream: true, stream_options: { include_usage: true, include_progress: true } };
    const response = await post("/v1/chat/completions", request, signal);
    if (!response.ok) throw new Error(await refusal(response));
    exchange.note = await follow(response, exchange, omitted, changed);
    exchange.state = "done";
  } catch (error) {
    const cause = error instanceof TypeError ? "Lost the connection to this node. Is it still running?" : error.message;
    exchange.note = signal.aborted ? "Stopped." : cause;
    exchange.state = signal.aborted ? "stopped" : "failed";
  }
}

/** Chat templates require that questions and replies alternate. */
const isAnswered = ({ reply, state }) => reply || state === "done";

const asked = ({ question, images }) => ({ role: "user", content: question, images });

/** Returns the figures of the finished reply. `unsent` images were left out of the request. */
async function follow(response, exchange, unsent, changed) {
  const ignored = [];
  let usage;
  let began;
  let finish;
  for await (const data of events(response)) {
    if (!data || data === "[DONE]") continue;
    const chunk = JSON.parse(data);
    if (chunk.error) throw new Error(chunk.error.message);
    usage = chunk.usage ?? usage;
    ignored.push(...(chunk.coel?.ignored ?? []));
    exchange.note = delay(chunk.coel) ?? exchange.note;
    const [choice] = chunk.choices;
    finish = choice?.finish_reason ?? finish;
    const { content, reasoning_content: thought } = choice?.delta ?? {};
    if (content || thought) {
      began ??= performance.now();
      exchange.note = "…";
      exchange.thought += thought ?? "";
      exchange.reply += content ?? "";
    }
    changed();
  }
  if (!finish) throw new TypeError("the stream broke off");
  return [...summary(usage, performance.now() - began, finish), ...omissions(ignored, unsent)].join(", ");
}

/** What the model did not see, by the entries of `coel.ignored`. */
function omissions(ignored, unsentImages) {
  const images = unsentImages + ignored.filter((entry) => entry.endsWith("image omitted)")).length;
  const messages = ignored.map((entry) => Number(entry.match(/^the oldest (\d+) messages/)?.[1])).find(Boolean);
  return [images && `${count(images, "image")} omitted`, messages && `${count(messages, "earlier message")} left out to fit the context`].filter(Boolean);
}

/** Why the reply does not advance, if a keep-alive says so. A prefill stands still while the mesh waits. */
function delay(remarks) {
  if (remarks?.waiting_for) return `Waiting: ${inline(remarks.waiting_for)}`;
  return remarks?.prefill && prefilling(remarks.prefill);
}

/** "Prefilling: 512 of 4000 tokens, about 12 s left" */
function prefilling({ done, total, seconds_left: seconds }) {
  const left = seconds < 100 ? `${seconds} s` : `${Math.round(seconds / 60)} min`;
  return `Prefilling: ${done} of ${total} tokens${seconds ? `, about ${left} left` : ""}`;
}

/** ["31 tokens", "84.2 tokens/s", "exact", "on desk"] */
function summary(usage, ms, finish) {
  if (!usage) return [];
  const tokens = usage.completion_tokens;
  const said = [`${tokens} tokens`];
  if (tokens > 1) said.push(`${(((tokens - 1) * 1000) / ms).toFixed(1)} tokens/s`);
  if (usage.coel?.precisions) said.push(usage.coel.precisions.map((precision) => usage.coel.rungs?.[precision] ?? precision).join(" and "));
  if (finish === "length") said.push("token limit reached");
  return [...said, ...machines(usage.coel ?? {})];
}

/** The machines that served a reply. */
function machines({ route = [], expert_hosts: hosts, helpers, failovers }) {
  const stages = route.map(({ node, layers }) => `${inline(node)} ${layerRange(layers)}`);
  return [
    route.length === 1 && `on ${inline(route[0].node)}`,
    route.length > 1 && `via ${stages.join(" → ")}`,
    hosts && `experts on ${list(hosts.map(inline))}`,
    helpers && `helped by ${list(helpers.map(inline))}`,
    failovers && count(failovers, "failover"),
  ].filter(Boolean);
}
