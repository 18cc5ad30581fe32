// The mesh's models: each one's state, progress and load button, and the picker that chooses the model for the rest of the page and the chat.

import { isPulling } from "./pull.js";
import { recall, remember } from "./session.js";
import { ask, post, reconnect, refusal } from "./stream.js";
import { bytes, count, element, inline, list, prose, renew } from "./text.js";

const section = document.querySelector("#models");
const picker = document.querySelector("#picker");

let models = [], steps = [];

/** What the button of a model does, by its state. */
const ACTIONS = { unloaded: "Load", unloading: "Load", loading: "Unload", loaded: "Unload" };
/** How the table names a kind of model. */
const KINDS = { vision: "reads images", embedding: "embeddings", reranker: "reranker" };
/** By model id: the action that is running, or that failed with `error`. */
const attempts = new Map();

picker.addEventListener("change", () => pick(picker.value));
section.addEventListener("click", ({ target }) => {
  if (target.matches("button:not([aria-disabled])")) act(target.value, target.dataset.action);
});

/** The id that the user picked. While it is empty, the page follows the default model. */
export const pickedId = () => recall("model");

/** Picks a model, if the picker offers it. */
export function pick(id) {
  if (id === chosenModel()?.id || ![...picker.options].some(({ value }) => value === id)) return;
  picker.value = id;
  remember("model", id);
  reconnect();
}

/** The model with this id, or else with this name, which an update keeps. */
export const findModel = (id, name) => models.find((model) => model.id === id) ?? models.find((model) => model.name === name);

/** The chat models in the form of the stream's `models` part, for a key that gets none. */
export async function listModels(signal) {
  const response = await ask("/v1/models", { signal });
  const listed = (await response.json()).data.map(({ coel }) => coel).filter(({ adapter, capabilities }) => !adapter && capabilities.includes("completion"));
  const summary = (model) => ({ ...model, name: inline(model.name), kind: model.capabilities.includes("vision") ? "vision" : "text", aliases: [], nodes: [] });
  return { all: listed.map(summary), progress: [] };
}

/** Whether the mesh is known to have no model, and to import none. */
export const lacksModels = (part) => Boolean(part) && !part.all.length && !part.progress.length && !part.importing;

/** The summary of the model that the page is about, if there is one. */
export const chosenModel = () => models.find(({ id }) => id === pickedId()) ?? models.find((model) => model.default);

export function showModels(part) {
  models = part?.all ?? [];
  // The page's own pull has a bar of its own.
  steps = part?.progress.filter(({ kind }) => kind !== "import" || !isPulling()) ?? [];
  if (part && !models.some(({ id }) => id === pickedId())) remember("model", "");
  const chosen = chosenModel();
  const chatting = models.filter(({ kind }) => kind !== "embedding" && kind !== "reranker");
  picker.hidden = chatting.length < 2;
  document.querySelector("#model").hidden = !picker.hidden;
  renew(picker, ...chatting.map(({ id, name }) => element("option", { value: id }, name)));
  if (chosen && picker.value !== chosen.id) picker.value = chosen.id;
  section.hidden = !models.length && !steps.length;
  showRows();
}

function showRows() {
  const chosen = chosenModel(), focused = section.querySelector("button:focus")?.value;
  const rows = models.map((model) => modelRow(model, model === chosen && models.length > 1));
  renew(section.querySelector("tbody"), ...rows, ...steps.filter(({ kind }) => kind === "import").map(importRow));
  [...section.querySelectorAll("button")].find(({ value }) => value === focused)?.focus({ preventScroll: true });
}

/** Uses Ollama's request without a prompt, which has the same access rule as a chat. */
async function act(id, action) {
  const attempt = { action };
  attempts.set(id, attempt);
  showRows();
  try {
    const response = await post("/api/generate", { model: id, keep_alive: action === "Load" ? -1 : 0 });
    if (!response.ok) attempt.error = await refusal(response);
  } catch {
    attempt.error = "lost the connection to this node";
  }
  if (!attempt.error && attempts.get(id) === attempt) attempts.delete(id);
  showRows();
}

function actionCell({ id, name, state }) {
  const action = ACTIONS[state], attempt = attempts.get(id);
  if (!action) return element("td");
  const isRunning = attempt?.action === action && !attempt.error;
  const attributes = { class: "action", value: id, "data-action": action, "aria-label": `${action} ${name}`, "aria-disabled": isRunning || undefined };
  return element("td", {}, element("button", attributes, action));
}

/** Why the last action failed, until the model gets to that state in another way. */
function failure(id, state) {
  const { action, error } = attempts.get(id) ?? {};
  if (!error) return "";
  if (state !== (action === "Load" ? "loaded" : "unloaded")) return element("small", { class: "problem", role: "alert" }, ...prose(inline(`${action} failed: ${error}`)));
  attempts.delete(id);
  return "";
}

function modelRow(model, isChosen) {
  const notes = [model.default && "default", KINDS[model.kind], model.pinned && "pinned", model.local && "local", model.unregistered && "unregistered", ...model.aliases.map((alias) => `alias ${alias}`)];
  const name = element("th", { scope: "row" }, element("b", {}, model.name), element("small", {}, notes.filter(Boolean).join(", ")));
  const size = element("td", {}, model.size_bytes ? bytes(model.size_bytes) : "");
  return element("tr", { class: model.state, "aria-current": isChosen || undefined }, name, stateCell(model), size, actionCell(model));
}

function stateCell({ id, name, state, nodes, problem, bytes_held: held, bytes_assigned: assigned, requests_running: running, requests_waiting: waiting }) {
  const isPresent = state === "loaded" || state === "loading";
  const own = steps.filter(({ model_id }) => model_id === id);
  const isDownloading = isPresent && held < assigned && !own.some(({ kind }) => kind === "load");
  const notes = [isDownloading && `${bytes(held)} of ${bytes(assigned)}`, running && `${count(running, "request")} running`, waiting && `${count(waiting, "request")} waiting`];
  return element(
    "td",
    {},
    element("span", { class: "state" }, state === "loading" && problem ? "unavailable" : state),
    isPresent && nodes.length ? ` on ${list(nodes)}` : "",
    isDownloading ? progress(name, held, assigned) : "",
    element("small", {}, notes.filter(Boolean).join(", ")),
    ...own.flatMap(stepView),
    problem ? element("small", { class: "problem" }, ...prose(problem)) : "",
    failure(id, state),
  );
}

function importRow(step) {
  const state = element("td", {}, element("span", { class: "state" }, "importing"), ...stepView(step));
  return element("tr", { class: "importing" }, element("th", { scope: "row" }, element("b", {}, step.model)), state, element("td", { colspan: 2 }));
}

const stepView = ({ model, name, done, total, text }) => [progress(`${model} on ${name}`, done, total), element("small", {}, text)];

/** Without a total, the bar only shows that something goes on. */
const progress = (name, done, total) => element("progress", { "aria-label": `Progress of ${name}`, ...(total && { value: done, max: total }) });
