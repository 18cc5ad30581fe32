// The chat's view: the list of conversations, the open one, and the form that adds to it.

import { chats, isBusy, isLoaded, isRefused, onChange, remove, send, stop } from "./conversations.js";
import { clearDraft, openDraft, restoreDraft, shownDraft } from "./draft.js";
import { exchangeView } from "./exchange.js";
import { offerImages, untilImagesRead } from "./images.js";
import { chosenModel, findModel, pick } from "./models.js";
import { recall, remember } from "./session.js";
import { clearStorageProblem, loadImages, newId } from "./storage.js";
import { element, inline, renew } from "./text.js";
import { address, go, onView } from "./views.js";

const TITLE_LENGTH_MAX = 80;

const section = document.querySelector("#chat");
const log = section.querySelector("[role=log]");
const form = section.querySelector("form");
const question = section.querySelector("#question");
const sendButton = section.querySelector("#send");
const chatList = section.querySelector("#chats");
const listToggle = section.querySelector("#show-chats");

/** The view of each exchange that has been shown. */
const views = new WeakMap();
/** The id of the conversation in the log. It is empty until a new one has its first message. */
let openId = "";

const openChat = () => chats.get(openId);

onView(() => {
  if (address().view !== "chat") return;
  followAddress();
  listToggle.ariaExpanded = false;
  // On a phone, the keyboard would cover the conversation.
  if (!matchMedia("(pointer: coarse)").matches) question.focus();
});
onChange((exchange) => (exchange ? views.get(exchange)?.update() : followAddress()));

form.addEventListener("submit", (event) => {
  event.preventDefault();
  submit();
});
sendButton.addEventListener("click", (event) => {
  // The first click has turned Send into Stop, or Stop into Send.
  const isSecondClick = event.detail > 1;
  if (isSecondClick || isBusy(openChat())) event.preventDefault();
  if (!isSecondClick && isBusy(openChat())) stop(openId);
});
question.addEventListener("keydown", (event) => {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  event.preventDefault();
  submit();
});
question.addEventListener("input", fitQuestion);
section.querySelector("#new-chat").addEventListener("click", () => go("#chat"));
listToggle.addEventListener("click", () => (listToggle.ariaExpanded = listToggle.ariaExpanded !== "true"));
chatList.addEventListener("click", ({ target }) => {
  if (target.matches("a")) listToggle.ariaExpanded = false;
  if (!target.matches("button") || !confirm("Delete this conversation?")) return;
  clearStorageProblem();
  clearDraft(target.value);
  remove(target.value);
});

/** Shows the conversation that the address names, or else an empty one. */
function followAddress() {
  const { view, item = "" } = address();
  if (view !== "chat") return;
  if (item && !chats.has(item) && isLoaded) return go("#chat", { replace: true });
  openId = item;
  openDraft(openId);
  fitQuestion();
  pickModel();
  showControls();
  showChatModel();
  showLog();
}

/** Picks the model of a conversation when it is opened. A later pick stays, also after a reload. */
function pickModel() {
  if (recall("chat") === openId || (openId && !openChat())) return;
  remember("chat", openId);
  pick(lastModel()?.id);
}

/** The model of the open conversation's last exchange, if the mesh still has it. */
function lastModel() {
  const last = openChat()?.exchanges.at(-1);
  return last && findModel(last.model, last.modelName);
}

/** Shows what depends on the chosen model. */
export function showChatModel() {
  const model = chosenModel();
  offerImages(model);
  log.dataset.invitation = model ? `Ask ${model.name} anything.` : "";
  const last = openChat()?.exchanges.at(-1);
  const isRemoved = model && last?.model && !lastModel();
  renew(section.querySelector("#model-notice"), ...(isRemoved ? [`The model of this conversation was removed. ${model.name} will continue it.`] : []));
}

/** Resolves once the exchanges of the open conversation have their images. */
const loadOpenImages = () => Promise.all(openChat()?.exchanges.map(async (exchange) => (exchange.images ??= await loadImages(exchange))) ?? []);

/** The number of the latest call of `showLog`, which alone may finish. */
let showing = 0;

async function showLog() {
  const turn = ++showing;
  await loadOpenImages();
  if (turn !== showing) return;
  const shown = openChat()?.exchanges.map(viewOf) ?? [];
  const roots = shown.map(({ root }) => root);
  const hasNewEnd = roots.at(-1) !== log.lastChild;
  // Exchanges that are already there stay, or a screen reader would read them again.
  for (const root of [...log.children]) if (!roots.includes(root)) root.remove();
  for (const [index, root] of roots.entries()) if (log.children[index] !== root) log.insertBefore(root, log.children[index] ?? null);
  if (hasNewEnd) log.scrollTop = log.scrollHeight;
  await Promise.all(shown.map(({ update }) => update()));
  if (turn === showing) log.ariaBusy = isBusy(openChat()) || null;
}

function viewOf(exchange) {
  if (!views.has(exchange)) views.set(exchange, exchangeView(exchange, scrolling));
  return views.get(exchange);
}

function showControls() {
  const newestFirst = [...chats.values()].sort((a, b) => b.exchanges.at(-1).at - a.exchanges.at(-1).at);
  renew(chatList, ...newestFirst.map(listItem));
  renew(sendButton, isBusy(openChat()) ? "Stop" : "Send");
  if (isBusy(openChat())) log.ariaBusy = true;
}

function listItem(chat) {
  const [{ question: first }] = chat.exchanges;
  const title = inline(first.slice(0, TITLE_LENGTH_MAX).replace(/\s+/g, " ")) || "Image";
  const link = element("a", { href: `#chat/${chat.id}`, title, "aria-current": chat.id === openId || undefined }, title);
  return element("li", {}, link, element("button", { type: "button", value: chat.id, title: "Delete", "aria-label": `Delete ${title}` }, "×"));
}

async function submit() {
  await Promise.all([loadOpenImages(), untilImagesRead()]);
  const { text, images } = shownDraft();
  if (isBusy(openChat()) || (!text && !images.length)) return;
  clearDraft();
  clearStorageProblem();
  const id = openChat()?.id ?? newId();
  const replying = send(id, text, images, chosenModel());
  go(`#chat/${id}`, { replace: true });
  if (!isRefused(await replying)) return;
  restoreDraft(id, text, images);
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
