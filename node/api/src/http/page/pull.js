// Adds a model: by Ollama's pull request where the node allows that, and otherwise by a command to copy.

import { lines, post, refusal } from "./stream.js";
import { bytes, element, inline, printable, prose, renew } from "./text.js";

const section = document.querySelector("#pull");
const form = section.querySelector("form");
const field = form.querySelector("input");
const button = form.querySelector("button");
const cancel = section.querySelector("#pull-cancel");
const bar = section.querySelector("progress");
const state = section.querySelector("#pull-state");

/** Cancels the running pull. */
let running;

export const isPulling = () => Boolean(running);

/** The name in the field. The address of a model's main page counts as its name, and the node reads any other. */
const wantedName = () => field.value.trim().replace(/^(?:https:\/\/)?(?:huggingface|hf)\.co\/([^/]+\/[^/]+)(?:\/tree\/main)?\/?$/, "$1");

/** Offers the button if this node pulls for API clients, and the command otherwise. */
export function offerPull(mayPull) {
  button.hidden = !mayPull;
  section.querySelector("#pull-by-command").hidden = Boolean(mayPull);
}

function showCommand() {
  const name = printable(wantedName() || field.placeholder);
  const word = /^[\w./:@+-]+$/.test(name) ? name : `'${name.replaceAll("'", "'\\''")}'`;
  section.querySelector("#pull-command").textContent = `coel pull ${name.startsWith("-") ? "-- " : ""}${word}`;
}

showCommand();
field.addEventListener("input", showCommand);
form.addEventListener("submit", (event) => {
  event.preventDefault();
  if (!wantedName()) field.focus();
  else if (!running && !button.hidden) pull(wantedName());
});
cancel.addEventListener("click", () => {
  running.abort();
  field.focus();
});
// The node cancels a pull when its connection closes.
addEventListener("beforeunload", (event) => running && event.preventDefault());

async function pull(name) {
  running = new AbortController();
  field.value = name;
  showRunning();
  try {
    showProgress({ status: "starting" });
    await follow(await post("/api/pull", { model: name }, running.signal));
    field.value = "";
    say("good", `Pulled ${inline(name)}.`);
  } catch (error) {
    if (running.signal.aborted) say("", "Cancelled. Pulling it again resumes the download.");
    else if (error instanceof TypeError) say("error", "Lost the connection to this node. Pulling again resumes the download.");
    else say("error", ...prose(inline(`The pull failed: ${error.message}`)));
  }
  running = undefined;
  showRunning();
}

/** Shows the pull's progress, and returns once it has succeeded. */
async function follow(response) {
  if (!response.ok) throw new Error(await refusal(response));
  for await (const line of lines(response)) {
    const step = JSON.parse(line);
    if (step.error) throw new Error(step.error);
    if (step.status === "success") return;
    showProgress(step);
  }
  throw new TypeError("the stream broke off");
}

function showRunning() {
  field.readOnly = Boolean(running);
  button.ariaDisabled = running ? true : null;
  bar.hidden = !running;
  cancel.hidden = !running;
}

function showProgress({ status, completed, total }) {
  const isDownloading = completed < total;
  // Without a value, the bar only shows that something goes on.
  if (isDownloading) bar.value = completed / total;
  else bar.removeAttribute("value");
  const amount = isDownloading ? `: ${bytes(completed)} of ${bytes(total)}` : " …";
  say("", inline(status), amount, element("small", {}, "Closing this page cancels the pull."));
}

function say(how, ...words) {
  state.className = how;
  renew(state, ...words);
}
