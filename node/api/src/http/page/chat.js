// The chat's view: the list of conversations, the open one, and the form that adds to it.

import { exchangeView } from "./exchange.js";
import { restoreImages, takeImages } from "./images.js";
import { chosenModel, pick } from "./models.js";
import { fetchReply } from "./reply.js";
import { clearStorageProblem, loadExchanges, loadImages, newId, removeExchanges, saveExchange, saveImages } from "./storage.js";
import { element, inline, renew } from "./text.js";
import { address, go, onView } from "./views.js";

/** How often a growing reply is stored. */
const SAVE_PERIOD_MS = 1_000;
const TITLE_LENGTH_MAX = 80;

const section = document.querySelector("#chat");
const log = section.querySelector("[role=log]");
const form = section.querySelector("form");
const question = section.querySelector("#question");
const chatList = section.querySelector("#chats");
const listToggle = section.querySelector("#show-chats");

/** The conversations by id. Each has `exchanges`, and a `running` controller while a reply is written. */
const chats = new Map();
/** The view of each exchange that has been shown. */
const views = new WeakMap();
/** The conversation in the log. A new one joins `chats` with its first message. */
let open = newChat();

function newChat(id = newId()) {
  return { id, exchanges: [] };
}

// The page does not wait for the storage, which may be slow or never reply.
let isLoaded = false;
loadExchanges().then((exchanges) => {
  const stored = new Map();
  for (const exchange of exchanges) {
    if (exchange.state === "writing") Object.assign(exchange, { state: "stopped", note: "Interrupted when the page was closed." });
    if (!stored.has(exchange.chat)) stored.set(exchange.chat, newChat(exchange.chat));
    stored.get(exchange.chat).exchanges.push(exchange);
  }
  for (const [id, chat] of stored) if (!chats.has(id)) chats.set(id, chat);
  isLoaded = true;
  followAddress();
});
onView(followAddress);

form.addEventListener("submit", async (event) => {
  event.preventDefault();
  const chat = open;
  if (chat.running) return chat.running.abort();
  await chat.restored;
  const images = await takeImages();
  const text = question.value.trim();
  if (text || images.length) answer(chat, text, images);
});
question.addEventListener("keydown", (event) => {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  event.preventDefault();
  if (!open.running) form.requestSubmit();
});
question.addEventListener("input", fitQuestion);
section.querySelector("#new-chat").addEventListener("click", () => go("#chat"));
listToggle.addEventListener("click", () => (listToggle.ariaExpanded = listToggle.ariaExpanded !== "true"));
chatList.addEventListener("click", ({ target }) => {
  if (target.matches("button")) remove(chats.get(target.value));
  else if (target.matches("a")) listToggle.ariaExpanded = false;
});

/** Opens the conversation that the address names, or else an empty one. */
function followAddress() {
  const { view, item } = address();
  if (view !== "chat") return;
  const named = chats.get(item);
  if (item && !named && isLoaded) return go("#chat", { replace: true });
  if (named && named !== open) pick(named.exchanges.at(-1).model);
  open = named ?? (chats.has(open.id) ? newChat() : open);
  listToggle.ariaExpanded = false;
  showControls();
  showLog(open);
  // On a phone, the keyboard would cover the conversation.
  if (matchMedia("(pointer: coarse)").matches) return;
  question.focus();
}

async function showLog(chat) {
  chat.restored ??= Promise.all(chat.exchanges.map(async (exchange) => (exchange.images ??= await loadImages(exchange))));
  await chat.restored;
  if (chat !== open) return;
  const roots = chat.exchanges.map((exchange) => viewOf(exchange).root);
  // Exchanges that are already there stay, or a screen reader would read them again.
  if (log.firstChild !== roots[0]) log.replaceChildren();
  log.append(...roots.slice(log.children.length));
  log.scrollTop = log.scrollHeight;
}

function viewOf(exchange) {
  if (!views.has(exchange)) {
    views.set(exchange, exchangeView(exchange, scrolling));
    views.get(exchange).update();
  }
  return views.get(exchange);
}

function showControls() {
  const newestFirst = [...chats.values()].sort((a, b) => b.exchanges.at(-1).at - a.exchanges.at(-1).at);
  renew(chatList, ...newestFirst.map(listItem));
  section.querySelector("#send").textContent = open.running ? "Stop" : "Send";
  log.ariaBusy = open.running ? true : null;
}

function listItem(chat) {
  const [{ question: first }] = chat.exchanges;
  const title = inline(first.slice(0, TITLE_LENGTH_MAX).replace(/\s+/g, " ")) || "Image";
  const link = element("a", { href: `#chat/${chat.id}`, title, "aria-current": chat === open || undefined }, title);
  return element("li", {}, link, element("button", { type: "button", value: chat.id, title: "Delete", "aria-label": `Delete ${title}` }, "×"));
}

function remove(chat) {
  if (!confirm("Delete this conversation?")) return;
  chats.delete(chat.id);
  chat.running?.abort();
  clearStorageProblem();
  removeExchanges(chat.exchanges);
  if (chat !== open) return showControls();
  open = newChat();
  go("#chat", { replace: true });
}

async function answer(chat, text, images) {
  const model = chosenModel();
  const earlier = [...chat.exchanges];
  const note = model && model.state !== "loaded" ? `Loading ${model.name} …` : "…";
  // The time orders the exchanges, even if the clock is set back.
  const at = Math.max(Date.now(), (earlier.at(-1)?.at ?? 0) + 1);
  const exchange = { id: newId(), chat: chat.id, at, model: model?.id ?? "", question: text, images, imageCount: images.length, thought: "", reply: "", note, state: "writing" };
  chat.exchanges.push(exchange);
  chat.running = new AbortController();
  chats.set(chat.id, chat);
  open = chat;
  setQuestion("");
  go(`#chat/${chat.id}`, { replace: true });

  const save = () => chats.has(chat.id) && saveExchange(exchange);
  clearStorageProblem();
  save();
  if (images.length) saveImages(exchange);
  const saving = setInterval(save, SAVE_PERIOD_MS);
  const { update } = viewOf(exchange);
  await fetchReply(exchange, earlier, model, chat.running.signal, update);
  clearInterval(saving);
  await Promise.all([save(), update()]);
  chat.running = undefined;
  showControls();
  if (exchange.state === "failed" && !exchange.reply && chat === open && !question.value) {
    setQuestion(text);
    restoreImages(images);
  }
}

function setQuestion(text) {
  question.value = text;
  fitQuestion();
}

/** Makes the field as high as its text, up to the limit in the style sheet. */
function fitQuestion() {
  scrolling(() => {
    question.style.height = "";
    if (question.scrollHeight) question.style.height = `${question.scrollHeight}px`;
  });
}

/** Runs `change`, and keeps the end of the log in view if it was. */
function scrolling(change) {
  const isAtEnd = log.scrollHeight - log.scrollTop - log.clientHeight < 40;
  change();
  if (isAtEnd) log.scrollTop = log.scrollHeight;
}
