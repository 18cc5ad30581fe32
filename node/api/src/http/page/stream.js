// What the node is asked: requests with the API key, and replies as server-sent events or lines. EventSource can carry no key.

import { recall, remember } from "./session.js";

/** The node's address without a final slash. A proxy may serve it below a path. */
export const base = location.origin + new URL("..", import.meta.url).pathname.slice(0, -1);

/** Kept for as long as the tab is open. What no header can carry is no key. */
export const setKey = (key) => remember("api-key", /^[\x20-\x7e]*$/.test(key) ? key : "?");

export const hasKey = () => Boolean(recall("api-key"));

/** Has the page open its stream anew, for another key or model. */
export const reconnect = () => document.dispatchEvent(new Event("reconnect"));

export function ask(path, options = {}) {
  const key = recall("api-key");
  // Authorization is left to a proxy's login.
  const headers = { ...options.headers, ...(key && { "x-api-key": key }) };
  return fetch(base + path, { ...options, headers });
}

export const post = (path, body, signal) => ask(path, { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(body), signal });

/** The message of a refused request, in OpenAI's format or Ollama's. */
export async function refusal(response) {
  // The stream is then refused too, which makes the page ask for a key.
  if (response.status === 401) reconnect();
  const { error } = (await response.json().catch(() => undefined)) ?? {};
  return error?.message ?? error ?? `The request failed with status ${response.status}.`;
}

/** The data of each event; an empty text for a heartbeat. */
export async function* events(response) {
  for await (const block of pieces(response, "\n\n")) {
    const data = block.split("\n").filter((line) => line.startsWith("data:"));
    yield data.map((line) => line.slice(5).replace(/^ /, "")).join("\n");
  }
}

export const lines = (response) => pieces(response, "\n");

/** Each piece of the body that `separator` ends. */
async function* pieces(response, separator) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const complete = (rest + value).split(separator);
    rest = complete.pop();
    yield* complete;
  }
}
