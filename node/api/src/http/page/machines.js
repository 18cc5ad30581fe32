// Which machines there are, how far from one another, and what their memory holds.

import { between, precisions, shortLabels } from "./mesh.js";
import { bytes, element, milliseconds, renew, shape } from "./text.js";

const KINDS = { trunk: "trunk", experts: "experts", cache: "expert cache", kv: "KV cache", buffers: "buffers", loading: "loading" };
const PRESENCE = { own: "this node", suspect: "not responding", down: "down", unheard: "not seen yet" };

const rows = new Map();

export function showMachines(mesh, selected, select) {
  const body = document.querySelector("#each tbody");
  for (const [id, row] of rows) if (!mesh.machines.some((machine) => machine.id === id)) row.remove(), rows.delete(id);
  for (const machine of mesh.machines) {
    if (!rows.has(machine.id)) rows.set(machine.id, body.appendChild(newRow(machine.id, select)));
    fillRow(rows.get(machine.id), machine, mesh, machine.id === selected);
  }
  showMemory(mesh, selected);
  showGraph(mesh, selected, select);
}

function newRow(id, select) {
  const button = element("button", { type: "button" });
  button.addEventListener("click", () => select(id));
  const bar = element("span", { class: "bar", "aria-hidden": "true" }, ...Object.keys(KINDS).map((kind) => element("i", { class: kind })));
  return element("tr", {}, element("th", { scope: "row" }, button, element("small")), element("td", {}, bar, element("small")),
    ...Array.from({ length: 3 }, () => element("td")));
}

function fillRow(row, machine, mesh, isSelected) {
  const [who, memory, experts, speed, far] = row.children;
  const [button, notes] = who.children;
  button.textContent = machine.name;
  button.setAttribute("aria-pressed", isSelected);
  const said = [PRESENCE[machine.presence], machine.id === mesh.leader && "leader", machine.stores_only && "storage only", mesh.deployment.entry_only.includes(machine.id) && "no layers", machine.leaving && "leaving", machine.load];
  notes.textContent = said.filter(Boolean).join(", ");
  row.className = machine.presence;
  row.classList.toggle("loaded", Boolean(machine.load));
  const [bar, text] = memory.children;
  for (const part of bar.children) part.style.width = `${(100 * (machine.memory?.[part.className] ?? 0)) / machine.memory_budget}%`;
  const used = machine.memory && Object.values(machine.memory).reduce((a, b) => a + b, 0);
  text.textContent = `${used === null ? "" : `${bytes(used)} of `}${machine.memory_budget === null ? "–" : bytes(machine.memory_budget)}`;
  if (!mesh.experts.length) renew(experts, "–");
  else renew(experts, String(machine.ready), element("small", {}, machine.ready < machine.placed ? `of ${machine.placed}` : span(mesh, machine.held)));
  speed.textContent = machine.tokens_s?.toFixed(1) ?? "–";
  const ms = between(mesh, mesh.self, machine.id);
  far.textContent = machine.id === mesh.self ? "" : ms === undefined ? "–" : milliseconds(ms);
}

/** What the memory of one machine, or of all, consists of. It is the legend of bars and rings too. */
function showMemory(mesh, selected) {
  const machines = mesh.machines.filter(({ id, memory }) => memory && (selected === undefined || id === selected));
  const sum = (of) => machines.reduce((sum, machine) => sum + of(machine), 0);
  const row = (colour, label, text) => element("tr", {}, element("th", { scope: "row" }, element("i", { class: colour }), label), element("td", {}, text));
  const used = Object.entries(KINDS).map(([kind, label]) => [kind, label, sum(({ memory }) => memory[kind] ?? 0)]).filter(([, , size]) => size);
  const free = sum(({ memory_budget: budget }) => budget) - used.reduce((sum, [, , size]) => sum + size, 0);
  const rows = [...used, ["free", "free", Math.max(0, free)]].map(([kind, label, size]) => row(kind, label, bytes(size)));
  if (selected !== undefined && machines.length) rows.push(row("none", "precision", precisions(mesh, machines[0].held)));
  const [caption, body] = document.querySelector("#memory").children;
  caption.textContent = `Memory of ${selected === undefined ? "all nodes" : mesh.name(selected)}`;
  renew(body, ...rows);
}

/** "exact", or "q4 to exact" */
function span(mesh, held) {
  const present = ["q4", "q8", "exact"].filter((precision) => held[precision]);
  return [...new Set([present.at(0), present.at(-1)])].filter(Boolean).map(mesh.rung).join(" to ");
}

function showGraph(mesh, selected, select) {
  const { machines } = mesh, few = machines.length <= 4;
  // Few machines show every round trip on its line. Of many, one is the focus, and the others have theirs beside them.
  const focus = few ? selected : (selected ?? mesh.self), ring = few ? 28 : 15, far = machines.length === 1 ? 0 : few ? 100 : 108;
  const places = machines.map((_, index) => {
    const angle = 2 * Math.PI * (index / machines.length) - Math.PI / 2;
    return [Math.cos(angle), Math.sin(angle)];
  });
  const at = (index) => places[index].map((part) => far * part);
  const lines = [], labels = [];
  for (const [i, one] of machines.entries()) for (const [j, other] of machines.entries()) {
    const ms = i < j ? between(mesh, one.id, other.id) : undefined;
    if (ms === undefined) continue;
    const isNear = focus === undefined || one.id === focus || other.id === focus;
    const [[x1, y1], [x2, y2]] = [at(i), at(j)];
    // The nearer, the stronger: a tenth of a millisecond is a cable, ten are a crowded radio.
    const width = Math.max(0.6, 2.6 - Math.log10(Math.max(ms, 0.1) * 10));
    lines.push(shape("line", { x1, y1, x2, y2, "stroke-width": width, class: isNear ? "near" : "" }));
    // Of four machines, those at the sides have their names just above the middle of the lower lines.
    const lowered = machines.length === 4 && y1 + y2 > 1 ? 11 : 0;
    if (few) labels.push(shape("text", { x: (x1 + x2) / 2, y: (y1 + y2) / 2 + 4 + lowered }, milliseconds(ms)));
  }
  // The space between a node and the edge of the drawing, or the next label.
  const names = shortLabels(mesh, machines.length <= 2 ? 290 : machines.length === 3 ? 130 : few ? 105 : 72, "13px");
  const nodes = machines.map((machine, index) => {
    const [x, y] = at(index), [right, down] = few ? [0, places[index][1] < -0.5 && machines.length > 1 ? -1 : 1] : places[index], ms = few ? undefined : between(mesh, focus, machine.id);
    const anchor = Math.abs(right) < 0.1 ? "middle" : right > 0 ? "start" : "end";
    const below = { x: right * (ring + 8), y: down * (ring + (few ? 16 : 14)) + 4, "text-anchor": anchor };
    const distance = machine.id === focus || ms === undefined ? [] : [shape("tspan", { x: below.x, dy: 12 }, milliseconds(ms))];
    if (distance.length && down < -0.9) below.y -= 12;
    const node = shape("g", { class: `${machine.presence} ${machine.id === selected ? "selected" : ""}`, transform: `translate(${x} ${y})` },
      shape("title", {}, machine.name), shape("circle", { r: ring + 5, class: "halo" }), shape("circle", { r: ring, class: "track" }), ...arcs(machine, ring),
      shape("text", below, names.get(machine.id), ...distance));
    node.addEventListener("click", () => select(machine.id));
    return node;
  });
  const graph = document.querySelector("#graph");
  const [top, bottom] = [Math.min, Math.max].map((end) => far * end(...places.map(([, y]) => y)));
  const width = few ? 310 : 412;
  graph.setAttribute("viewBox", `${-width / 2} ${top - ring - 34} ${width} ${bottom - top + 2 * ring + 68}`);
  renew(graph, ...lines, ...labels, ...nodes);
}

/** The memory's kinds around the ring, clockwise from the top. */
function arcs(machine, r) {
  let from = 0;
  return Object.keys(KINDS).filter((kind) => machine.memory?.[kind]).map((kind) => {
    const share = (100 * machine.memory[kind]) / machine.memory_budget;
    const arc = shape("circle", { r, class: kind, pathLength: 100, "stroke-dasharray": `${share} 100`, "stroke-dashoffset": -from, transform: "rotate(-90)" });
    from += share;
    return arc;
  });
}
