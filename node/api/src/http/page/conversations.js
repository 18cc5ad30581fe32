// The conversations, which the tabs of a browser share. Knows nothing of how they are shown.
//
// Only the tab that asked a question changes and stores its exchange. The others learn of it on a channel, and keep
// asking for it while it is written. If that goes unanswered, its tab is gone. Web Locks would tell so too, but a page
// that another machine serves over plain HTTP has none.

import { fetchReply } from "./reply.js";
import { loadExchanges, newId, removeExchanges, saveExchange, saveImages, storedFields } from "./storage.js";

/** How often a growing reply is stored, and asked for by other tabs. */
const PERIOD_MS = 1_000;
const UNANSWERED_MAX = 3;

/** The conversations by id. Each has `exchanges`, oldest first, and at least one. */
export const chats = new Map();
/** The ids of deleted conversations, which late news must not bring back. */
const deleted = new Set();
/** The exchanges that this tab writes, each with the controller that stops it. */
const running = new Map();
/** How often each exchange of another tab has been asked for since its last news. */
const unanswered = new WeakMap();

const tabs = new BroadcastChannel("coel-chat");
const changes = new EventTarget();
const announce = (exchange) => changes.dispatchEvent(new CustomEvent("change", { detail: exchange }));

/** Calls `listener` after each change, with the exchange if only its reply has grown. */
export const onChange = (listener) => changes.addEventListener("change", ({ detail }) => listener(detail));

/** The page does not wait for the storage, which may be slow or never reply. */
export let isLoaded = false;
loadExchanges().then((records) => {
  // What another tab has sent meanwhile is newer.
  for (const record of records) if (!find(record)) adopt(record);
  isLoaded = true;
  announce();
});

tabs.addEventListener("message", ({ data }) => {
  if (data.kind === "exchange") receive(data.record);
  if (data.kind === "ask") running.keys().forEach(publish);
  if (data.kind === "stop") stopOwn(data.chat);
  if (data.kind === "delete") deleteOwn(data.chat);
});

setInterval(() => {
  running.keys().filter(({ chat }) => !deleted.has(chat)).forEach(saveExchange);
  const all = chats.values().flatMap((chat) => chat.exchanges);
  const foreign = all.filter((exchange) => isWriting(exchange) && !running.has(exchange)).toArray();
  if (foreign.length) tabs.postMessage({ kind: "ask" });
  for (const exchange of foreign) {
    unanswered.set(exchange, (unanswered.get(exchange) ?? 0) + 1);
    if (unanswered.get(exchange) <= UNANSWERED_MAX) continue;
    Object.assign(exchange, { state: "stopped", note: "Interrupted when the page was closed." });
    announce();
  }
}, PERIOD_MS);

const isWriting = ({ state }) => state === "writing";

/** Whether any tab writes a reply in `chat`. */
export const isBusy = (chat) => Boolean(chat) && isWriting(chat.exchanges.at(-1));

/** Whether an exchange has failed before its reply began. The next message takes its place. */
export const isRefused = ({ state, reply }) => state === "failed" && !reply;

const find = ({ chat, id }) => chats.get(chat)?.exchanges.find((exchange) => exchange.id === id);

/** Adds an exchange, in place of any with the same id. */
function adopt(exchange) {
  if (deleted.has(exchange.chat)) return removeExchanges([exchange]);
  const others = chats.get(exchange.chat)?.exchanges.filter(({ id }) => id !== exchange.id) ?? [];
  chats.set(exchange.chat, { id: exchange.chat, exchanges: [...others, exchange].sort((a, b) => a.at - b.at) });
}

function receive(record) {
  const known = find(record);
  if (known?.at === record.at) {
    Object.assign(known, record);
    unanswered.delete(known);
  } else {
    adopt(record);
  }
  announce();
}

/** Stores an exchange, and then tells the other tabs, which read its images from the storage. */
async function publish(exchange) {
  if (deleted.has(exchange.chat)) return;
  await saveExchange(exchange);
  tabs.postMessage({ kind: "exchange", record: storedFields(exchange) });
}

/** Adds a question to the conversation with the id `chat`, which may be new. Resolves to its exchange once the reply has ended. */
export async function send(chat, question, images, model) {
  const earlier = chats.get(chat)?.exchanges ?? [];
  const last = earlier.at(-1);
  const exchange = {
    id: last && isRefused(last) ? last.id : newId(),
    chat,
    // The time orders the exchanges, even if the clock is set back.
    at: Math.max(Date.now(), (last?.at ?? 0) + 1),
    model: model?.id ?? "",
    modelName: model?.name ?? "",
    question,
    images,
    imageCount: images.length,
    thought: "",
    reply: "",
    note: model && model.state !== "loaded" ? "Loading …" : "…",
    state: "writing",
  };
  const controller = new AbortController();
  running.set(exchange, controller);
  adopt(exchange);
  announce();
  // The text comes first, in case the storage is nearly full.
  saveExchange(exchange);
  if (images.length) saveImages(exchange);
  publish(exchange);

  await fetchReply(exchange, earlier, model, controller.signal, () => announce(exchange));
  running.delete(exchange);
  publish(exchange);
  announce();
  return exchange;
}

export function stop(chat) {
  tabs.postMessage({ kind: "stop", chat });
  stopOwn(chat);
}

function stopOwn(chat) {
  for (const [exchange, controller] of running) if (exchange.chat === chat) controller.abort();
}

export function remove(chat) {
  tabs.postMessage({ kind: "delete", chat });
  deleteOwn(chat);
}

/** Every tab deletes the exchanges that it knows, because it may have stored one a moment ago. */
function deleteOwn(chat) {
  stopOwn(chat);
  removeExchanges(chats.get(chat)?.exchanges ?? []);
  chats.delete(chat);
  deleted.add(chat);
  announce();
}
