// A card for each machine: whether it is ready, what it holds of the model, and what its memory is used for.

import { between, MEMORY_KINDS, precisions } from "./mesh.js";
import { layerRange } from "./route.js";
import { bytes, count, element, list, milliseconds, renew } from "./text.js";

/** The state of a machine that is not known to be up, and its colour. */
const ABSENT = { suspect: ["Not responding", "bad"], down: ["Down", "bad"], unheard: ["Not seen yet", ""] };

const cards = new Map();

export function showMachines(mesh, selected, select) {
  for (const [id, card] of cards) {
    if (mesh.machines.some((machine) => machine.id === id)) continue;
    card.remove();
    cards.delete(id);
  }
  for (const machine of mesh.machines) {
    if (!cards.has(machine.id)) cards.set(machine.id, document.querySelector("#each").appendChild(newCard(machine.id, select)));
    fillCard(cards.get(machine.id), machine, mesh, machine.id === selected);
  }
  showMemory(mesh, selected);
}

function newCard(id, select) {
  const button = element("button", { type: "button", title: "Highlight what this machine holds" });
  button.addEventListener("click", () => select(id));
  const bar = element("span", { class: "bar", "aria-hidden": "true" }, ...Object.keys(MEMORY_KINDS).map((kind) => element("i", { class: kind })));
  const heading = element("h3", {}, button, " ", element("span", { class: "badge" }));
  return element("li", { class: "panel" }, heading, element("small"), element("p", { class: "holds" }), bar, element("p", { class: "figures" }));
}

function fillCard(card, machine, mesh, isSelected) {
  const [heading, notes, holds, bar, figures] = card.children;
  const [button, badge] = heading.children;
  card.dataset.presence = machine.presence;
  renew(button, machine.name);
  button.setAttribute("aria-pressed", isSelected);
  const [state, colour] = stateOf(machine, mesh);
  renew(badge, state);
  badge.className = `badge ${colour}`;
  const ms = machine.id === mesh.self ? undefined : between(mesh, mesh.self, machine.id);
  const remarks = [machine.presence === "own" && "this node", ms !== undefined && `${milliseconds(ms)} round trip`, machine.id === mesh.leader && "leader", machine.load];
  renew(notes, remarks.filter(Boolean).join(", "));
  renew(holds, ...holdings(machine, mesh).map((line) => element("span", {}, line)));
  for (const part of bar.children) part.style.width = `${(100 * (machine.memory?.[part.className] ?? 0)) / (machine.memory_budget || 1)}%`;
  const speed = machine.tokens_s ? `${machine.tokens_s.toFixed(1)} tokens/s` : "";
  renew(figures, element("small", {}, memoryUse(machine)), " ", element("small", {}, speed));
}

const stagesOf = ({ id }, mesh) => mesh.deployment.stages.filter(({ node }) => node === id);

/** Whether the machine runs the whole trunk, as all do that have room for it unless the model is split by layers. */
function runsAllLayers(machine, mesh) {
  const { layers, stages, entry_only: entryOnly } = mesh.deployment;
  return layers > 0 && !stages.length && !entryOnly.includes(machine.id) && machine.memory?.trunk > 0;
}

/** The machine's state in a word or two, and its colour. */
function stateOf(machine, mesh) {
  if (ABSENT[machine.presence]) return ABSENT[machine.presence];
  if (machine.leaving) return ["Leaving", "busy"];
  if (machine.stores_only) return ["Storage only", ""];
  if (mesh.isUnloaded) return ["Idle", ""];
  if (machine.memory_budget === 0) return ["Client", ""];
  const stages = stagesOf(machine, mesh);
  const isLoading = machine.ready < machine.placed || stages.some(({ state }) => state === "loading");
  if (isLoading) return ["Loading", "busy"];
  if (stages.length || machine.ready || runsAllLayers(machine, mesh)) return ["Ready", "good"];
  return machine.memory?.loading ? ["Loading", "busy"] : ["Idle", ""];
}

/** What the machine holds of the model, in a line or two. */
function holdings(machine, mesh) {
  if (machine.stores_only) return ["Stores weights for the others"];
  if (mesh.isUnloaded) return ["No layers or experts"];
  const { layers } = mesh.deployment;
  const ranges = stagesOf(machine, mesh).map((stage) => stage.layers);
  const layerCount = ranges.reduce((sum, [start, end]) => sum + end - start, 0);
  const lines = [];
  if ((layerCount === layers && ranges.length === 1) || runsAllLayers(machine, mesh)) lines.push(`All ${count(layers, "layer")}`);
  else if (ranges.length) lines.push(`${layerCount === 1 ? "Layer" : "Layers"} ${list(ranges.map(layerRange))}`);
  if (machine.ready < machine.placed) lines.push(`${machine.ready} of ${count(machine.placed, "expert")} loaded`);
  else if (machine.ready) lines.push(`${machine.ready} of ${count(mesh.experts.length, "expert")}, ${span(mesh, machine.held)}`);
  if (machine.presence === "down") return ["Serves nothing", ...(lines.length ? [`Assigned: ${lines[0].replace(/^\w/, (first) => first.toLowerCase())}`] : [])];
  return lines.length ? lines : ["No layers or experts"];
}

/** "exact", or "q4 to exact" */
function span(mesh, held) {
  const present = ["q4", "q8", "exact"].filter((precision) => held[precision]);
  return [...new Set([present.at(0), present.at(-1)])].filter(Boolean).map(mesh.rung).join(" to ");
}

function memoryUse({ memory, memory_budget: budget }) {
  if (!budget) return budget === 0 ? "No memory for this model" : "";
  if (!memory) return `${bytes(budget)} of memory`;
  return `${bytes(Object.values(memory).reduce((a, b) => a + b, 0))} of ${bytes(budget)}`;
}

/** What the memory of one machine, or of all, consists of. It is the legend of bars and rings too. */
function showMemory(mesh, selected) {
  const machines = mesh.machines.filter(({ id, memory }) => memory && (selected === undefined || id === selected));
  const sum = (of) => machines.reduce((sum, machine) => sum + of(machine), 0);
  const used = Object.entries(MEMORY_KINDS).map(([kind, label]) => [kind, label, sum(({ memory }) => memory[kind] ?? 0)]).filter(([, , size]) => size);
  const free = sum(({ memory_budget: budget }) => budget) - used.reduce((sum, [, , size]) => sum + size, 0);
  const entry = ([kind, label, size]) => element("span", {}, element("i", { class: kind }), `${label} `, element("b", {}, bytes(size)));
  const entries = [...used, ["free", "free", Math.max(0, free)]].map(entry);
  if (selected !== undefined && machines[0]?.ready) entries.push(element("span", {}, "precision ", element("b", {}, precisions(mesh, machines[0].held))));
  const caption = element("span", {}, selected === undefined ? "Total memory:" : `Memory of ${mesh.name(selected)}:`);
  renew(document.querySelector("#memory"), caption, ...entries);
}
