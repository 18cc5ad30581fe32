// The mesh, read from the parts that the node sends.

import { shortened } from "./text.js";

const PRECISIONS = ["q4", "q8", "exact"];
/** What a machine's memory is used for, and the label of each kind. */
export const MEMORY_KINDS = { trunk: "trunk", experts: "experts", cache: "expert cache", kv: "KV cache", buffers: "buffers", loading: "loading" };
/** Where a machine holds an expert, with a letter for each precision. */
const TIERS = { memory: "abc", disk: "ABC", gpu: "xyz" };
const HELD = new Map(Object.entries(TIERS).flatMap(([tier, letters]) => PRECISIONS.map((precision, at) => [letters[at], { precision, tier }])));

/** Parts by name, as in `node/src/monitor/dashboard/parts.rs`. */
export function read(parts) {
  const numbered = (kind) => {
    const found = Object.entries(parts).filter(([name]) => name.startsWith(`${kind}/`));
    return found.map(([name, value]) => [Number(name.slice(kind.length + 1)), value]).sort(([a], [b]) => a - b);
  };
  const words = parts.words ?? { names: {}, warnings: [] };
  const name = (id) => words.names[id] ?? `node ${id}`;
  const machines = new Map(numbered("node").map(([id, node]) => [id, { id, name: name(id), held: {}, placed: 0, ready: 0, ...node }]));
  const layers = numbered("layer").map(([number, holders]) => {
    const uses = parts[`use/${number}`] ?? [];
    const experts = [];
    for (const [id, row] of Object.entries(holders)) {
      const machine = machines.get(Number(id));
      for (let index = 0; index < row.length; index++) {
        const expert = (experts[index] ??= { layer: number, index, use: uses[index], replicas: [] });
        const state = row[index];
        if (state === "." || !machine) continue;
        machine.placed++;
        const held = HELD.get(state);
        if (!held) continue;
        const { precision } = held;
        machine.ready++;
        machine.held[precision] = (machine.held[precision] ?? 0) + 1;
        if (machine.presence !== "down") expert.replicas.push({ machine, ...held });
      }
    }
    return { number, experts };
  });
  const experts = layers.flatMap((layer) => layer.experts);
  const moves = (words.moves ?? parts.moves ?? []).map((move) => ({ kind: "move", ...move }));
  const deployment = parts.deployment ?? { layers: 0, stages: [], entry_only: [], route: [] };
  const holdsNothing = ({ memory }) => !memory?.trunk && !memory?.loading;
  return {
    ...parts.health,
    deployment,
    // The model keeps its layout and takes requests while it is unloaded. Its state needs the API key, but these facts do not.
    isUnloaded: parts.health?.ready && deployment.layers > 0 && !deployment.route.length && [...machines.values()].every(holdsNothing),
    words,
    models: parts.models,
    access: parts.access,
    name,
    rung: (precision) => words.rungs?.[precision] ?? precision,
    machines: [...machines.values()],
    layers,
    experts,
    copies: experts.length ? Math.min(...experts.map((expert) => expert.replicas.length)) : 0,
    tokensPerSecond: [...machines.values()].reduce((sum, machine) => sum + (machine.tokens_s ?? 0), 0),
    events: [...numbered("event").map(([, event]) => event), ...moves].sort((a, b) => a.at_ms - b.at_ms).reverse(),
  };
}

/** Each machine's label by id, shortened to `width` pixels in `font`. Labels that would then look the same end with the id. */
export function shortLabels(mesh, width, font) {
  const short = mesh.machines.map(({ name }) => shortened(name, width, font));
  const isUnique = (index) => short.indexOf(short[index]) === short.lastIndexOf(short[index]);
  return new Map(mesh.machines.map(({ id, name }, index) => [id, isUnique(index) ? short[index] : shortened(`${name}#${id}`, width, font)]));
}

/** "12 q4, 30 exact" */
export function precisions(mesh, held) {
  const present = ["exact", "q8", "q4"].filter((precision) => held[precision]);
  return present.map((precision) => `${held[precision]} ${mesh.rung(precision)}`).join(", ") || "none";
}

/** Milliseconds between two machines that are there, as either of them measured. */
export function between(mesh, one, other) {
  const [a, b] = [one, other].map((id) => mesh.machines.find((machine) => machine.id === id && machine.presence !== "down"));
  return a && b && (a.round_trip_ms?.[other] ?? b.round_trip_ms?.[one]);
}
