// A card for each machine: whether it is ready, what it holds of the model, and what its memory is used for.

import { between, MEMORY_KINDS, precisions } from "./mesh.js";
import { layerRange } from "./route.js";
import { bytes, count, element, inline, list, milliseconds, renew } from "./text.js";

/** The state of a machine that is not known to be up, and its colour. */
const ABSENT = { suspect: ["Not responding", "bad"], down: ["Down", "bad"], unheard: ["Not seen yet", ""] };
/** The same for the roles in which a machine serves nothing, as in `node/src/monitor/role.rs`. */
const NOT_SERVING = { down: ABSENT.down, storage: ["Storage only", ""], client: ["Client", ""], loading: ["Loading", "busy"], idle: ["Idle", ""] };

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
  const [state, colour] = stateOf(machine);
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

/** The machine's state in a word or two, and its colour. */
function stateOf({ presence, leaving, role, placed }) {
  if (ABSENT[presence]) return ABSENT[presence];
  if (leaving) return ["Leaving", "busy"];
  return NOT_SERVING[role.kind] ?? (role.experts < placed ? NOT_SERVING.loading : ["Ready", "good"]);
}

/** What the machine holds of the model, in a line or two. */
function holdings({ id, role, placed, held }, mesh) {
  if (role.kind === "down") return ["Serves nothing"];
  if (role.kind === "storage") return ["Stores weights for the others"];
  const { layers } = mesh.deployment;
  const layerCount = role.layers.reduce((sum, [start, end]) => sum + end - start, 0);
  const lines = [];
  if (role.kind === "all_layers") lines.push(layers ? `All ${count(layers, "layer")}` : "All layers");
  if (layerCount) lines.push(`${layerCount === 1 ? "Layer" : "Layers"} ${list(role.layers.map(layerRange))}`);
  if (role.kind !== "idle" && role.experts < placed) lines.push(`${role.experts} of ${count(placed, "expert")} loaded`);
  else if (role.experts) lines.push(`${role.experts} of ${count(mesh.experts.length, "expert")}, ${span(mesh, held)}`);
  if (lines.length) return lines;
  const reason = mesh.words.idle?.[id];
  return reason ? ["No layers or experts", `Unused: ${inline(reason)}`] : ["No layers or experts"];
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
