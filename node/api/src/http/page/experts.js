// The experts as a heat map: a row for each layer, a cell for each expert.

import { count, element, list, renew } from "./text.js";

const BITS = { q4: 4, q8: 8, exact: 16 };
const SPEED = { disk: 0.25, memory: 0.6, gpu: 1 };
const PLACE = { disk: ", on disk", memory: "", gpu: ", on the GPU" };
/** The strength of a colour for what is known of an expert, from 0 to 1, and what the colours mean. */
const BY = {
  use: { strength: ({ use }) => (use === undefined ? 0 : 0.08 + 0.92 * Math.min(1, use / 40)), steps: [["unused", 0.08], ["average", 0.31], ["4× average", 1]] },
  copies: { strength: ({ replicas }) => Math.min(1, replicas.length / 3), steps: [["none", 0], ["1 replica", 1 / 3], ["2", 2 / 3], ["3 or more", 1]] },
  bits: { strength: ({ replicas }) => Math.max(0, ...replicas.map(({ precision }) => BITS[precision])) / 16, steps: [["Q4", 0.25], ["Q8", 0.5], ["exact", 1]] },
  tier: { strength: ({ replicas }) => Math.max(0, ...replicas.map(({ tier }) => SPEED[tier])), steps: [["on disk", 0.25], ["in memory", 0.6], ["on a GPU", 1]] },
};

/** In CSS pixels: the largest side of a cell, the least height of a row, and the height at which the map's rows start to shrink. */
const CELL_MAX = 36;
const ROW_MIN = 6;
const HEIGHT_MAX = 340;
/** The least distance between two labels of each axis, in CSS pixels. */
const LABEL_DISTANCE = { x: 40, y: 20 };

const section = document.querySelector("#experts");
const canvas = document.querySelector("#experts canvas");
const brush = canvas.getContext("2d");
let mesh, selected, columns = 1, cursor;

/** The selected colouring. A ladder's rungs replace the precisions in its legend. */
function by() {
  const chosen = BY[document.querySelector("#experts input:checked").value];
  const steps = Object.entries(BITS).map(([precision, bits]) => [mesh.words.rungs?.[precision], bits / 16]).filter(([name]) => name);
  return chosen === BY.bits && steps.length ? { ...chosen, steps } : chosen;
}

export function showExperts(newMesh, newSelected) {
  [mesh, selected] = [newMesh, newSelected];
  draw();
}

function draw() {
  if (!mesh) return;
  const { layers } = mesh, { strength, steps } = by(), style = getComputedStyle(canvas);
  section.hidden = !layers.length || mesh.isUnloaded;
  // Also true in another view.
  if (!section.clientWidth) return;
  columns = Math.max(1, ...layers.map(({ experts }) => experts.length));
  // Whole points of the screen, so that cells are alike.
  const ratio = devicePixelRatio;
  const room = (canvas.parentElement.getBoundingClientRect().right - canvas.getBoundingClientRect().left) * ratio;
  const width = Math.max(2, Math.floor(Math.min(CELL_MAX * ratio, room / columns)));
  const height = Math.round(Math.max(ROW_MIN * ratio, Math.min(width, (HEIGHT_MAX * ratio) / layers.length)));
  const gap = Math.min(width, height) > 5 ? Math.round(ratio) : 0;
  canvas.width = columns * width;
  canvas.height = layers.length * height;
  canvas.style.width = `${Math.min(room, canvas.width) / ratio}px`;
  canvas.style.height = `${canvas.height / ratio}px`;
  showAxis("x", Array.from({ length: columns }, (_, index) => index), canvas.clientWidth);
  showAxis("y", layers.map(({ number }) => number), canvas.clientHeight);
  const [full, missing] = [style.getPropertyValue("--accent"), style.getPropertyValue("--bad")];
  const fill = (colour, alpha, column, row) => {
    [brush.fillStyle, brush.globalAlpha] = [colour, alpha];
    brush.fillRect(column * width, row * height, width - gap, height - gap);
  };
  for (const [row, { experts }] of layers.entries()) for (const [column, expert] of experts.entries()) {
    const isElsewhere = selected !== undefined && !expert.replicas.some(({ machine }) => machine.id === selected);
    if (!expert.replicas.length) fill(missing, 1, column, row);
    else if (isElsewhere) fill(full, 0.05, column, row);
    else fill(full, strength(expert), column, row);
  }
  if (cursor) {
    [brush.strokeStyle, brush.globalAlpha, brush.lineWidth] = [style.color, 1, 2 * ratio];
    brush.strokeRect(cursor.column * width - ratio, cursor.row * height - ratio, width + ratio, height + ratio);
  }
  const swatch = ([text, alpha]) => {
    const colour = element("i");
    colour.style.background = `color-mix(in srgb, var(--accent) ${100 * alpha}%, transparent)`;
    return element("span", {}, colour, text);
  };
  const gone = mesh.copies ? [] : [element("span", {}, element("i", { class: "missing" }), "no replica")];
  renew(document.querySelector("#experts .legend"), ...steps.filter(([, alpha]) => alpha).map(swatch), ...gone);
  tell();
}

/** Labels the rows or columns, which have these `numbers` and fill `length` pixels. It skips as many as it must for room. */
function showAxis(axis, numbers, length) {
  let step = 1;
  while (step < numbers.length && (step * length) / numbers.length < LABEL_DISTANCE[axis]) step *= 2;
  const label = (number, index) => {
    const made = element("span", {}, String(number));
    made.style[axis === "x" ? "left" : "top"] = `${((index + 0.5) * length) / numbers.length}px`;
    return made;
  };
  renew(section.querySelector(`.ticks.${axis}`), ...numbers.flatMap((number, index) => (index % step ? [] : [label(number, index)])));
}

/** What is known of the expert under the cursor; without one, what the map shows. */
function tell() {
  const expert = cursor && mesh.layers[cursor.row]?.experts[cursor.column];
  const whole = `${count(mesh.layers.length, "layer")} of ${count(columns, "expert")}${selected === undefined ? "" : `; highlighting those on ${mesh.name(selected)}`}`;
  const lacksUsage = by() === BY.use && !mesh.experts.some(({ use }) => use);
  const hint = lacksUsage ? "Their usage appears after the first requests." : "Point at one for details.";
  renew(document.querySelector("#expert"), expert ? describe(expert) : `${whole}. ${hint}`);
}

function describe({ layer, index, use, replicas }) {
  const places = replicas.map(({ machine, precision, tier }) => `${machine.name} (${mesh.rung(precision)}${PLACE[tier]})`);
  const often = use === undefined ? "" : `; usage ${(use / 10).toFixed(1)}× average`;
  return `Layer ${layer}, expert ${index}: on ${list(places) || "no node"}${often}`;
}

function point(row, column) {
  const inside = row >= 0 && column >= 0 && column < mesh?.layers[row]?.experts.length;
  if (inside) cursor = { row, column };
  draw();
}

const STEPS = { ArrowUp: [-1, 0], ArrowDown: [1, 0], ArrowLeft: [0, -1], ArrowRight: [0, 1] };
canvas.addEventListener("keydown", (event) => {
  const step = STEPS[event.key];
  if (!step) return;
  event.preventDefault();
  cursor ? point(cursor.row + step[0], cursor.column + step[1]) : point(0, 0);
});
canvas.addEventListener("pointermove", ({ offsetX, offsetY }) =>
  point(Math.floor((offsetY * mesh.layers.length) / canvas.clientHeight), Math.floor((offsetX * columns) / canvas.clientWidth)));
for (const left of ["pointerleave", "blur"]) canvas.addEventListener(left, () => { cursor = undefined; draw(); });
document.querySelector("#experts fieldset").addEventListener("change", draw);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", draw);
addEventListener("resize", draw);
