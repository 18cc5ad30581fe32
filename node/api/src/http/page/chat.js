// A conversation over the API that every client uses.

import { restoreImages, takeImages, thumbnail, withImages } from "./images.js";
import { markdownView } from "./markdown.js";
import { chosenModel, picker } from "./models.js";
import { layerRange } from "./route.js";
import { ask, events } from "./stream.js";
import { count, element, inline, printable } from "./text.js";

const section = document.querySelector("#chat");
const [log, form, question] = ["[role=log]", "form", "textarea"].map((what) => section.querySelector(what));
const [send, anew] = form.querySelectorAll("button");

let conversation = [];
/** Ends the answer that is being written. */
let running;

form.addEventListener("submit", async (event) => {
  event.preventDefault();
  if (running) return running.abort();
  const images = await takeImages(), text = question.value.trim();
  if (text || images.length) answer(text, images);
});
question.addEventListener("keydown", (event) => {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  event.preventDefault();
  if (!running) form.requestSubmit();
});
anew.addEventListener("click", () => {
  running?.abort();
  conversation = [];
  log.replaceChildren();
  anew.hidden = true;
  question.focus();
});

async function answer(text, images) {
  const turns = conversation, turn = { role: "user", content: text, images };
  const model = chosenModel();
  const waiting = model && model.state !== "loaded" ? `Loading ${model.name} …` : "…";
  const [asked, said, note] = [element("p", { class: "user" }, ...images.map(thumbnail), printable(text)), element("div", { class: "assistant" }), element("p", { class: "note" }, waiting)];
  log.append(asked, said, note);
  log.setAttribute("aria-busy", "true");
  log.scrollTop = log.scrollHeight;
  question.value = "";
  [send.textContent, anew.hidden, running] = ["Stop", false, new AbortController()];
  const { signal } = running;
  const [appendThought, showReply] = [appender(), markdownView(said, scrolling)];
  let written = "";
  try {
    const { messages, omitted: unsent } = withImages([...turns, turn], model);
    const body = JSON.stringify({ model: model?.id, messages, stream: true, stream_options: { include_usage: true, include_progress: true } });
    const response = await ask("/v1/chat/completions", { method: "POST", headers: { "content-type": "application/json" }, body, signal });
    if (!response.ok) {
      const said = await response.json().catch(() => undefined);
      throw new Error(said?.error?.message ?? `Request failed with status ${response.status}.`);
    }
    let thoughts, usage, began, finish, omitted = unsent;
    for await (const data of events(response)) {
      if (!data || data === "[DONE]") continue;
      const chunk = JSON.parse(data);
      if (chunk.error) throw new Error(chunk.error.message);
      usage = chunk.usage ?? usage;
      omitted += chunk.coel?.ignored?.filter((entry) => entry.endsWith("image omitted)")).length ?? 0;
      if (chunk.coel?.prefill) note.textContent = prefilling(chunk.coel.prefill);
      const [choice] = chunk.choices;
      finish = choice?.finish_reason ?? finish;
      const { content, reasoning_content: thought } = choice?.delta ?? {};
      if (!content && !thought) continue;
      began ??= performance.now();
      note.textContent = "…";
      if (thought) {
        scrolling(() => {
          if (!thoughts) said.before((thoughts = element("details", {}, element("summary", {}, "Reasoning"))));
          appendThought(thoughts, thought);
        });
      }
      if (content) showReply((written += content));
    }
    if (!finish) throw new TypeError("the stream broke off");
    turns.push(turn, { role: "assistant", content: written });
    note.textContent = (model && !picker.hidden ? `${model.name}: ` : "") + summary(usage, performance.now() - began, finish);
    if (omitted) note.append(`, ${count(omitted, "image")} omitted`);
  } catch (error) {
    const stopped = signal.aborted;
    note.textContent = stopped ? "Stopped." : error instanceof TypeError ? "Lost the connection to this node. Is it still running?" : printable(error.message);
    if (!stopped) note.className = "note error";
    if (written) turns.push(turn, { role: "assistant", content: written });
    else if (!stopped && !question.value) {
      question.value = text;
      restoreImages(images);
    }
  }
  await showReply(written);
  log.removeAttribute("aria-busy");
  log.scrollTop = log.scrollHeight;
  [send.textContent, running] = ["Send", undefined];
}

/** Runs `change`, and keeps the end of the log in view if it was. */
function scrolling(change) {
  const isAtEnd = log.scrollHeight - log.scrollTop - log.clientHeight < 40;
  change();
  if (isAtEnd) log.scrollTop = log.scrollHeight;
}

/** Appends the pieces of one text as `printable`. A CR at the end of a piece may turn out to be half of a line break. */
function appender() {
  let carriageReturn;
  return (parent, piece) => {
    if (piece.startsWith("\n")) carriageReturn?.remove();
    carriageReturn = piece.endsWith("\r") ? new Text(printable("\r")) : undefined;
    parent.append(...(carriageReturn ? [printable(piece.slice(0, -1)), carriageReturn] : [printable(piece)]));
  };
}

/** "Prefilling: 512 of 4000 tokens, about 12 s left" */
function prefilling({ done, total, seconds_left: seconds }) {
  const left = seconds < 100 ? `${seconds} s` : `${Math.round(seconds / 60)} min`;
  return `Prefilling: ${done} of ${total} tokens${seconds ? `, about ${left} left` : ""}`;
}

/** "31 tokens, 84.2 tokens/s, exact" */
function summary(usage, ms, finish) {
  if (!usage) return "";
  const tokens = usage.completion_tokens, said = [`${tokens} tokens`];
  if (tokens > 1) said.push(`${(((tokens - 1) * 1000) / ms).toFixed(1)} tokens/s`);
  if (usage.coel?.precisions) said.push(usage.coel.precisions.map((precision) => usage.coel.rungs?.[precision] ?? precision).join(" and "));
  if (finish === "length") said.push("token limit reached");
  const { route = [], failovers } = usage.coel ?? {};
  if (route.length > 1) said.push(`via ${route.map(({ node, layers }) => `${inline(node)} ${layerRange(layers)}`).join(" → ")}`);
  if (failovers) said.push(count(failovers, "failover"));
  return said.join(", ");
}
