// The mesh's models: each one's state and progress, and the picker that chooses the model for the rest of the page and the chat.

import { bytes, count, element, list, prose, renew } from "./text.js";

const section = document.querySelector("#models");
export const picker = document.querySelector("#picker");

/** The id that the user picked. Until then the page follows the default model. */
let picked;
let models = [];

picker.addEventListener("change", () => (picked = picker.value));

export const pickedId = () => picked;

/** The summary of the model that the page is about, if there is one. */
export const chosenModel = () => models.find(({ id }) => id === picked) ?? models.find((model) => model.default);

export function showModels(part) {
  models = part?.all ?? [];
  const importing = part?.importing;
  if (part && !models.some(({ id }) => id === picked)) picked = undefined;
  const chosen = chosenModel();
  picker.hidden = models.length < 2;
  document.querySelector("#model").hidden = !picker.hidden;
  renew(picker, ...models.map(({ id, name }) => element("option", { value: id }, name)));
  if (chosen && picker.value !== chosen.id) picker.value = chosen.id;
  section.hidden = document.querySelector("nav [href='#models']").hidden = !models.length && !importing;
  const rows = models.map((model) => modelRow(model, model === chosen && models.length > 1));
  renew(section.querySelector("tbody"), ...rows, ...(importing ? [importRow(importing)] : []));
}

function modelRow(model, isChosen) {
  const notes = [model.default && "default", model.pinned && "pinned", ...model.aliases.map((alias) => `alias ${alias}`)];
  const name = element("th", { scope: "row" }, element("b", {}, model.name), element("small", {}, notes.filter(Boolean).join(", ")));
  const size = element("td", {}, model.size_bytes ? bytes(model.size_bytes) : "");
  return element("tr", { class: model.state, "aria-current": isChosen || undefined }, name, stateCell(model), size);
}

function stateCell({ name, state, nodes, problem, bytes_held: held, bytes_assigned: assigned, requests_running: running, requests_waiting: waiting }) {
  const isPresent = state === "loaded" || state === "loading";
  const isDownloading = isPresent && held < assigned;
  const notes = [isDownloading && `${bytes(held)} of ${bytes(assigned)}`, running && `${count(running, "request")} running`, waiting && `${count(waiting, "request")} waiting`];
  return element(
    "td",
    {},
    element("span", { class: "state" }, state === "loading" && problem ? "unavailable" : state),
    isPresent && nodes.length ? ` on ${list(nodes)}` : "",
    isDownloading ? progress(name, held, assigned) : "",
    element("small", {}, notes.filter(Boolean).join(", ")),
    problem ? element("small", { class: "problem" }, ...prose(problem)) : "",
  );
}

function importRow({ source, what, done, total }) {
  const state = element("td", {}, element("span", { class: "state" }, "importing"), progress(source, done, total), element("small", {}, what.split(",")[0]));
  return element("tr", { class: "importing" }, element("th", { scope: "row" }, element("b", {}, source)), state, element("td"));
}

/** Without a total, the bar only shows that something goes on. */
const progress = (name, done, total) => element("progress", { "aria-label": `Progress of ${name}`, ...(total && { value: done, max: total }) });
