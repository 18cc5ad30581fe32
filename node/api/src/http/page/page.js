// Follows the mesh, and has each part of the page show it.

import { showApi } from "./api.js";
import "./chat.js";
import "./copy.js";
import { showEvents } from "./events.js";
import { showExperts } from "./experts.js";
import { offerImages } from "./images.js";
import { showMachines } from "./machines.js";
import { read } from "./mesh.js";
import { chosenModel, lacksModels, pickedId, picker, showModels } from "./models.js";
import { showNetwork } from "./network.js";
import { offerPull } from "./pull.js";
import "./requests.js";
import { showRoute } from "./route.js";
import { ask, events, hasKey, setKey } from "./stream.js";
import { count, element, inline, list, prose, renew } from "./text.js";
import { admit, onView } from "./views.js";

/** Heartbeats come more often, so that silence means a broken connection. */
const SILENCE_MS = 20_000;
const PAUSE_MS = 1_000;

/** What a model that takes requests is doing, when it is not serving them at once. */
const IDLE = {
  unloaded: ["", "Not loaded.", "The next request loads it."],
  loading: ["busy", "Loading.", "Requests wait until it is ready."],
  unloading: ["busy", "Unloading.", "Its running requests end first."],
};

const find = (what) => document.querySelector(what);
let mesh, selected;

function show() {
  if (!mesh?.self) return;
  const { words } = mesh;
  find("#model").textContent = words.model ?? "";
  document.title = words.names[mesh.self] ? `${words.names[mesh.self]} – coel` : "coel";
  showModels(mesh.models);
  if (chosenModel()) mesh.isUnloaded = chosenModel().state === "unloaded";
  // After the models, because opening a conversation picks its model.
  admit(mesh.isKeyHolder);
  offerPull(mesh.access?.api_pull);
  offerImages(chosenModel());
  find("#chat .log").dataset.invitation = chosenModel() ? `Ask ${chosenModel().name} anything.` : "";
  showApi(chosenModel(), hasKey() || !find("#key").hidden);
  say(...health());
  renew(find("#warnings"), ...words.warnings.map((warning) => element("li", {}, ...prose(warning))));
  const { context_tokens: tokens, context_advice: advice, pending } = mesh.deployment;
  const remark = advice ? `. ${pending ? "A new layout is being downloaded." : advice}` : ", the model's limit.";
  renew(find("#context"), ...(tokens ? prose(`The context is ${tokens} tokens${remark}`) : []));
  showRoute(mesh, selected);
  showMachines(mesh, selected, select);
  showNetwork(mesh, selected, select);
  showExperts(mesh, selected);
  showEvents(mesh);
}

// The heat map needs the width of a visible view.
onView(() => mesh?.self && showExperts(mesh, selected));

/** Marks a machine everywhere, until it is chosen again. */
function select(id) {
  selected = selected === id ? undefined : id;
  show();
}

/** The arguments of `say`. */
function health() {
  if (lacksModels(mesh.models)) return ["", "No model yet.", element("a", { href: "#models" }, "Add a model"), " to start."];
  const idle = mesh.ready && IDLE[chosenModel()?.state ?? (mesh.isUnloaded && "unloaded")];
  if (idle) return idle;
  const down = mesh.machines.filter(({ presence }) => presence === "down").map(({ name }) => name);
  const reason = mesh.words.waiting_for;
  const unnamed = down.filter((name) => !reason?.includes(`${name} is down`));
  const away = unnamed.length ? `${list(unnamed)} ${unnamed.length === 1 ? "is" : "are"} down. ` : "";
  if (mesh.ready) return ["good", "Ready.", away, redundancy(), mesh.precision_frozen ? " Precision is frozen." : ""];
  const model = chosenModel();
  const isWorking = !down.length && (model ? model.state === "loading" && !model.problem : mesh.models?.progress.length > 0);
  return [isWorking ? "busy" : "bad", `${isWorking ? "Not ready yet" : "Not serving"}${reason ? ":" : "."}`, ...prose(reason ?? ""), reason && away ? ". " : "", away];
}

/** How the model is spread, and how many replicas its parts have. */
function redundancy() {
  const { layers, stages } = mesh.deployment;
  const covering = (layer) => stages.filter(({ state, layers: [start, end] }) => state === "running" && start <= layer && layer < end).length;
  const layerCopies = stages.length && layers ? Math.min(...Array.from({ length: layers }, (_, layer) => covering(layer))) : Infinity;
  if (stages.length && (!mesh.experts.length || layerCopies <= mesh.copies)) {
    const copies = layerCopies > 1 ? `Every layer has at least ${count(layerCopies, "replica")}.` : "Some layers have only one replica.";
    return `The model is split by layers. ${copies}`;
  }
  if (!mesh.experts.length) return "The model is dense, so each node that serves it holds all of it.";
  if (mesh.machines.length === 1) return "All experts are on this node.";
  const alone = mesh.experts.filter(({ replicas }) => replicas.length === 1).length;
  const all = mesh.experts.length;
  const copies = alone ? `${alone === all ? "Every expert has" : `${alone} of ${all} experts have`} only one replica.` : `Every expert has at least ${mesh.copies} replicas.`;
  return copies + (mesh.copies === mesh.replicas_wanted ? "" : ` The target is ${mesh.replicas_wanted}.`);
}

/** Shows the mesh's health. `how` is "good", "busy", "bad" or empty. */
function say(how, headline, ...details) {
  find("#health").className = how;
  renew(find("#health"), element("b", {}, headline), " ", ...details.filter(Boolean));
}

/** Follows the picked model until the connection ends. Returns true if the page is to reconnect at once, for another model. */
async function follow() {
  let parts = {};
  const connection = new AbortController();
  let silence;
  const heard = () => {
    clearTimeout(silence);
    silence = setTimeout(() => connection.abort(), SILENCE_MS);
  };
  const hide = () => document.hidden && connection.abort();
  document.addEventListener("visibilitychange", hide);
  const model = pickedId();
  const repick = () => connection.abort();
  picker.addEventListener("change", repick);
  try {
    heard();
    const response = await ask(`/v1/coel/mesh${model ? `?model=${model}` : ""}`, { signal: connection.signal });
    if (!response.ok) {
      admit(false);
      const { error } = await response.json();
      find("#key").hidden = error.code !== "invalid_api_key";
      return say("bad", "Refused.", inline(error.message));
    }
    for await (const data of events(response)) {
      heard();
      if (!data) continue;
      for (const [name, part] of Object.entries(JSON.parse(data, (_, value) => (typeof value === "string" ? inline(value) : value)))) part === null ? delete parts[name] : (parts[name] = part);
      find("#key").hidden = Boolean(parts.words);
      document.body.classList.remove("stale");
      mesh = read(parts);
      // By itself, so that a fault in it is none of the connection's.
      queueMicrotask(show);
    }
    // The node ends the stream of a model that was removed.
    if (model && parts.health) return true;
  } catch {
    // Told below, whatever broke it.
  } finally {
    clearTimeout(silence);
    document.removeEventListener("visibilitychange", hide);
    picker.removeEventListener("change", repick);
  }
  if (pickedId() !== model) return true;
  if (document.hidden) return;
  document.body.classList.add("stale");
  say("bad", "This node is not responding.", "Reconnecting …");
}

/** Tokens a second over the last two minutes. */
const speeds = Array(120).fill(0);
setInterval(() => {
  speeds.shift();
  speeds.push(mesh?.tokensPerSecond ?? 0);
  const most = Math.max(1, ...speeds);
  find("#speed polyline").setAttribute("points", speeds.map((speed, x) => `${x},${27 - (26 * speed) / most}`).join(" "));
  find("#speed output").textContent = mesh ? speeds.at(-1).toFixed(1) : "–";
}, 1000);

find("#key").addEventListener("submit", (event) => {
  event.preventDefault();
  setKey(find("#key-value").value);
  location.reload();
});

for (;;) {
  if (await follow()) continue;
  await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
  // A page that nobody sees asks for nothing.
  while (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
}
