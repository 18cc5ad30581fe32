// Adds a model: by Ollama's pull request where the node allows that, and otherwise by a command to copy.

import { lines, post, refusal } from "./stream.js";
import { element, inline, printable, prose, renew } from "./text.js";

const section = document.querySelector("#pull");
const form = section.querySelector("form");
const field = form.querySelector("input");
const button = form.querySelector("button");
const cancel = section.querySelector("#pull-cancel");
const state = section.querySelector("#pull-state");

/** Cancels the running pull. */
let running;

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
    showStep("starting");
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

/** Shows the pull's steps, and returns once it has succeeded. */
async function follow(response) {
  if (!response.ok) throw new Error(await refusal(response));
  for await (const line of lines(response)) {
    const step = JSON.parse(line);
    if (step.error) throw new Error(step.error);
    if (step.status === "success") return;
    showStep(step.status);
  }
  throw new TypeError("the stream broke off");
}

function showRunning() {
  field.readOnly = Boolean(running);
  button.ariaDisabled = running ? true : null;
  cancel.hidden = !running;
}

/** The table of models has the progress bar, as for a pull that was started elsewhere. */
const showStep = (status) => say("", inline(status), " …", element("small", {}, "Closing this page cancels the pull."));

function say(how, ...words) {
  state.className = how;
  renew(state, ...words);
}
