// The machines as a graph: a ring of memory for each, and the round-trip times between them.

import { between, MEMORY_KINDS, shortLabels } from "./mesh.js";
import { milliseconds, renew, shape } from "./text.js";

export function showNetwork(mesh, selected, select) {
  const { machines } = mesh;
  const few = machines.length <= 4;
  document.querySelector("#network").hidden = machines.length < 2;
  if (machines.length < 2) return;
  // Few machines show every round trip on its line. Of many, one is the focus, and the others have theirs beside them.
  const focus = few ? selected : (selected ?? mesh.self), ring = few ? 28 : 15, far = few ? 100 : 108;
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
    const [x, y] = at(index), [right, down] = few ? [0, places[index][1] < -0.5 ? -1 : 1] : places[index], ms = few ? undefined : between(mesh, focus, machine.id);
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
  return Object.keys(MEMORY_KINDS).filter((kind) => machine.memory?.[kind]).map((kind) => {
    const share = (100 * machine.memory[kind]) / machine.memory_budget;
    const arc = shape("circle", { r, class: kind, pathLength: 100, "stroke-dasharray": `${share} 100`, "stroke-dashoffset": -from, transform: "rotate(-90)" });
    from += share;
    return arc;
  });
}
