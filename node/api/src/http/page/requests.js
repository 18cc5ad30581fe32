// The mesh's running and recent requests, and the timeline of the one that the address names.

import { ask, refusal } from "./stream.js";
import { element, inline, milliseconds, renew } from "./text.js";
import { address, onView } from "./views.js";

const POLL_MS = 2_000;
/** The number of ended requests that are listed. */
const ENDED_MAX = 50;

const find = (what) => document.querySelector(`#requests ${what}`);
const duration = (ms) => (ms < 1000 ? milliseconds(ms) : `${(ms / 1000).toFixed(2)} s`);
const clock = (ms) => new Date(ms).toLocaleTimeString([], { hour12: false });
const state = (request) => (request.error ? `${request.state} (${request.error})` : request.state);
const tokens = (request) => `${request.prompt_tokens} + ${request.completion_tokens} tokens`;

/** The `requests`, or the node's reason for refusing them as `refused`. */
async function fetchRequests(id, signal) {
  const response = await ask(`/v1/coel/requests${id ? `?id=${encodeURIComponent(id)}` : ""}`, { signal });
  if (!response.ok) return { refused: inline(await refusal(response)) };
  return JSON.parse(await response.text(), (_, value) => (typeof value === "string" ? inline(value) : value));
}

function facts(request) {
  const { started_ms, node, key, model } = request;
  return [clock(started_ms), `on ${node}`, key && `key ${key}`, model, tokens(request)].filter(Boolean).join(" · ");
}

function emptyEntry(id) {
  const link = element("a", { href: `#requests/${id}` }, element("span", {}, element("code", {}, id.slice(0, 8)), " ", element("span")), element("b"));
  return element("li", { "data-id": id }, link, element("small"), element("p"));
}

/** A request's item in the list. One that is listed already only changes its texts, so that it keeps a click or the focus. */
function entry(request) {
  const item = [...find(".entries").children].find(({ dataset }) => dataset.id === request.id) ?? emptyEntry(request.id);
  item.querySelector("code + span").className = request.state;
  const texts = { "code + span": state(request), b: duration(request.times.total_ms), small: facts(request), p: request.summary };
  for (const [selector, text] of Object.entries(texts)) renew(item.querySelector(selector), text);
  return item;
}

function showList(requests) {
  const running = requests.filter(({ state }) => state === "running");
  const ended = requests.filter(({ state }) => state !== "running").slice(0, ENDED_MAX);
  const items = [...running, ...ended].map(entry);
  const list = find(".entries");
  for (const item of [...list.children]) if (!items.includes(item)) item.remove();
  for (const [index, item] of items.entries()) if (list.children[index] !== item) list.insertBefore(item, list.children[index] ?? null);
  renew(find(".content"), ...(items.length ? [] : [element("p", { class: "note" }, "No running or recent requests.")]));
}

/** The rows of a span: its own, its notes, and one for each machine and link. All bars start where the span does. */
function spanRows(span, total) {
  const row = (kind, label, ms, ofSteps = ms) => {
    const bar = element("i");
    bar.style.left = `${(100 * span.start_ms) / total}%`;
    bar.style.width = `${(100 * ms) / total}%`;
    const perStep = element("small", {}, span.steps > 1 ? `${duration(ofSteps / span.steps)}/step` : "");
    return element("li", { class: kind }, element("span", {}, label), element("div", {}, bar), element("b", {}, duration(ms)), perStep);
  };
  return [
    row(`phase ${span.phase}`, span.phase, span.duration_ms),
    ...span.notes.map((note) => element("li", { class: "remark" }, note)),
    ...span.parts.map((part) => row(part.from ? "wire" : "machine", part.text, part.time_ms, part.steps_ms)),
  ];
}

function showTimeline([request]) {
  const { total_ms, first_token_ms, links_ms } = request.times;
  const times = [`${duration(total_ms)}, of which ${duration(links_ms)} on links`, first_token_ms && `first token after ${duration(first_token_ms)}`];
  const omitted = request.spans_omitted ? `${request.spans_omitted} spans in the middle are left out.` : "";
  renew(
    find(".content"),
    element("h3", {}, element("code", {}, request.id), " ", element("span", { class: request.state }, state(request))),
    element("p", { class: "note" }, facts(request)),
    element("p", {}, times.filter(Boolean).join("; ")),
    element("p", {}, request.summary),
    element("ol", { class: "timeline", "aria-label": "Timeline" }, ...request.spans.flatMap((span) => spanRows(span, total_ms))),
    element("p", { class: "note" }, omitted),
  );
}

/** Polls the list, or one request until it has ended or is refused. */
async function follow(id, signal) {
  while (!signal.aborted) {
    try {
      if (!document.hidden) {
        const { requests, refused = "" } = await fetchRequests(id, signal);
        signal.throwIfAborted();
        find(".error").textContent = refused;
        if (requests) (id ? showTimeline : showList)(requests);
        if (id && requests?.[0].state !== "running") return;
      }
    } catch {
      if (!signal.aborted) find(".error").textContent = "Cannot get the requests from this node. Retrying.";
    }
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}

let following;

onView(() => {
  following?.abort();
  const { view, item } = address();
  if (view !== "requests") return;
  for (const part of [".entries", ".content", ".error"]) find(part).replaceChildren();
  find(".back").hidden = !item;
  following = new AbortController();
  follow(item, following.signal);
});
