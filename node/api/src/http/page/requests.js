// The mesh's running and recent requests, and the timeline of the one that the address names.

import { ask } from "./stream.js";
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

async function fetchRequests(id, signal) {
  const response = await ask(`/v1/coel/requests${id ? `?id=${encodeURIComponent(id)}` : ""}`, { signal });
  const { requests, error } = JSON.parse(await response.text(), (_, value) => (typeof value === "string" ? inline(value) : value));
  if (error) throw new Error(error.message);
  return requests;
}

function facts(request) {
  const { started_ms, node, key, model } = request;
  return [clock(started_ms), `on ${node}`, key && `key ${key}`, model, tokens(request)].filter(Boolean).join(" · ");
}

function entry(request) {
  const title = element("span", {}, element("code", {}, request.id.slice(0, 8)), " ", element("span", { class: request.state }, state(request)));
  const link = element("a", { href: `#requests/${request.id}` }, title, element("b", {}, duration(request.times.total_ms)));
  return element("li", {}, link, element("small", {}, facts(request)), element("p", {}, request.summary));
}

function list(requests) {
  const running = requests.filter(({ state }) => state === "running");
  const ended = requests.filter(({ state }) => state !== "running").slice(0, ENDED_MAX);
  if (!requests.length) return [element("p", { class: "note" }, "No running or recent requests.")];
  return [element("ol", { class: "entries" }, ...[...running, ...ended].map(entry))];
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

function timeline([request]) {
  const { total_ms, first_token_ms, links_ms } = request.times;
  const times = [`${duration(total_ms)} in all`, first_token_ms && `first token after ${duration(first_token_ms)}`, `${duration(links_ms)} on links`];
  const omitted = request.spans_omitted ? `${request.spans_omitted} spans in the middle are left out.` : "";
  return [
    element("h3", {}, element("code", {}, request.id), " ", element("span", { class: request.state }, state(request))),
    element("p", { class: "note" }, facts(request)),
    element("p", {}, times.filter(Boolean).join(", ")),
    element("ol", { class: "timeline", "aria-label": "Timeline" }, ...request.spans.flatMap((span) => spanRows(span, total_ms))),
    element("p", { class: "note" }, omitted),
  ];
}

async function follow(id, signal) {
  while (!signal.aborted) {
    try {
      if (!document.hidden) {
        renew(find(".content"), ...(id ? timeline : list)(await fetchRequests(id, signal)));
        find(".error").textContent = "";
      }
    } catch (error) {
      if (!signal.aborted) find(".error").textContent = error.message;
    }
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}

let following;

onView(() => {
  following?.abort();
  const { view, item } = address();
  if (view !== "requests") return;
  find(".content").replaceChildren();
  find(".error").textContent = "";
  find(".back").hidden = !item;
  following = new AbortController();
  follow(item, following.signal);
});
