// The stages of a model that is split by layers, and the route that this node's requests take through them.

import { between, shortLabels } from "./mesh.js";
import { count, element, list, milliseconds, renew } from "./text.js";

const section = document.querySelector("#route");
const isSame = (a, b) => a.node === b.node && a.device === b.device;
/** "0–11" for the half-open range [0, 12]. */
export const layerRange = ([start, end]) => (end - start === 1 ? `${start}` : `${start}–${end - 1}`);

export function showRoute(mesh, selected) {
  const { layers, stages, route, pending, entry_only: entryOnly } = mesh.deployment;
  const isShown = !mesh.isUnloaded && layers > 0 && (stages.length > 0 || entryOnly.length > 0 || Boolean(pending));
  section.hidden = !isShown;
  if (!isShown) return;
  const all = [...stages, ...route, ...(pending?.stages ?? [])];
  const device = ({ node, device }) => mesh.words.devices?.[`${node}/${device}`] ?? `device ${device}`;
  // A device is named only where its node has several.
  const hasSeveral = (hop) => all.some(({ node, device }) => node === hop.node && device > 0);
  const label = (hop, name = mesh.name(hop.node)) => [name, ...(hasSeveral(hop) ? [" ", element("small", {}, device(hop))] : [])];
  // A lane has 9rem for its label.
  const names = shortLabels(mesh, all.some(hasSeveral) ? 90 : 140, "600 15px");
  const shortLabel = (hop) => label(hop, names.get(hop.node));
  section.querySelector("h2 small").textContent = `${count(layers, "layer")}${stages.length ? ` in ${count(stages.length, "stage")}` : ""}, --split ${mesh.deployment.split}`;
  renew(section.querySelector(".path"), ...path(mesh, label));
  const running = stages.length ? stages : route.map((hop) => ({ ...hop, state: "running" }));
  renew(section.querySelector(".lanes.now"), ...lanes(mesh, running, route, layers, shortLabel, selected));
  section.querySelector(".next").hidden = !pending;
  if (pending) {
    const next = pending.stages.map((hop) => ({ ...hop, state: pending.fetched.includes(hop.node) ? "downloaded" : "downloading" }));
    const waiting = pending.waiting.length ? `waiting for ${list(pending.waiting.map(mesh.name))}` : "about to start";
    const progress = `downloaded by ${pending.fetched.length} of ${count(pending.fetched.length + pending.waiting.length, "node")}, ${waiting}`;
    section.querySelector("h3 small").textContent = next.length ? progress : `all layers on each node; ${progress}`;
    renew(section.querySelector(".next .lanes"), ...lanes(mesh, next, [], layers, shortLabel, selected));
  }
  const one = entryOnly.length === 1;
  section.querySelector(".note").textContent = entryOnly.length ? `${list(entryOnly.map(mesh.name))} ${one ? "takes requests but runs" : "take requests but run"} no layers.` : "";
}

/** One token's way from this node through the stages and back, with half of each round trip. */
function path(mesh, label) {
  const { route } = mesh.deployment;
  if (!route.length) return [element("li", { class: "none" }, "No route: some layers are not running.")];
  const own = { node: mesh.self };
  const stops = [...(route[0].node === own.node ? [] : [own]), ...route, ...(route.at(-1).node === own.node ? [] : [own])];
  return stops.map((stop, index) => {
    const from = stops[index - 1], ms = from && from.node !== stop.node ? between(mesh, from.node, stop.node) : undefined;
    const link = from ? [element("span", { class: "link" }, ms === undefined ? "" : milliseconds(ms / 2))] : [];
    const [name, what] = stop.layers ? [label(stop), `layers ${layerRange(stop.layers)}`] : [[mesh.name(stop.node)], index ? "reply" : "request"];
    return element("li", {}, ...link, element("span", { class: stop.layers ? "stop" : "stop entry" }, element("b", {}, ...name), " ", element("small", {}, what)));
  });
}

/** A row for each stage, with a bar over its layers. Those of the route come first, joined by lines. */
function lanes(mesh, stages, route, layers, label, selected) {
  const used = stages.filter((stage) => route.some((hop) => isSame(hop, stage)));
  return [...used, ...stages.filter((stage) => !used.includes(stage))].map((stage, row) => {
    const [start, end] = stage.layers;
    const state = stage.state !== "running" ? stage.state : row < used.length ? "used" : route.length ? "replica" : "running";
    const bar = element("span", { class: `stage ${state}` }, layerRange(stage.layers));
    [bar.style.left, bar.style.width] = [start, end - start].map((part) => `${(100 * part) / layers}%`);
    const track = element("span", { class: "track" }, bar);
    track.style.setProperty("--layers", layers);
    if (row + 1 < used.length) track.appendChild(element("i")).style.left = `${(100 * end) / layers}%`;
    const trunk = [...new Set([stage.trunk, stage.trunk_wanted])].map(mesh.rung).join(" → ");
    const said = element("small", { class: state }, [state === "used" ? "on the route" : state, trunk].filter(Boolean).join(", "));
    return element("li", { class: selected === undefined || selected === stage.node ? undefined : "other" }, element("b", {}, ...label(stage)), " ", track, " ", said);
  });
}
