// Follows the mesh, and has each part of the page show it.

import { showApi } from "./api.js";
import { showChatModel } from "./chat.js";
import "./copy.js";
import { showEvents } from "./events.js";
import { showExperts } from "./experts.js";
import { offerKey } from "./key.js";
import { showMachines } from "./machines.js";
import { retryMarkdown } from "./markdown.js";
import { read } from "./mesh.js";
import { chosenModel, lacksModels, listModels, pickedId, showModels } from "./models.js";
import { showNetwork } from "./network.js";
import { offerPull } from "./pull.js";
import "./requests.js";
import { showRoute } from "./route.js";
import { ask, events, hasKey } from "./stream.js";
import { count, element, inline, list, prose, renew } from "./text.js";
import { admit, onView } from "./views.js";

/** Heartbeats come more often, so that silence means a broken connection. */
const SILENCE_MS = 20_000;
const PAUSE_MS = 1_000;
/** How often the models are listed for a key whose stream lacks them. */
const LISTING_PERIOD_MS = 4_000;
/** The reason to end a connection whose key or model has changed. */
const OUTDATED = Symbol("outdated");

/** What a model that takes requests is doing, when it is not serving them at once. */
const IDLE = {
  unloaded: ["", "Not loaded.", "The next request loads it."],
  loading: ["busy", "Loading.", "Requests wait until it is ready."],
  unloading: ["busy", "Unloading.", "Its running requests end first."],
};

const find = (what) => document.querySelector(what);
let mesh, selected;
/** What the node lets this viewer do: "full", "inference" or "none". */
let access;

function show() {
  if (!mesh?.self) return;
  const { words } = mesh;
  document.title = words.names[mesh.self] ? `${words.names[mesh.self]} – coel` : "coel";
  showModels(mesh.models);
  find("#model").textContent = words.model ?? chosenModel()?.name ?? "";
  if (chosenModel()) mesh.isUnloaded = chosenModel().state === "unloaded";
  // After the models, because opening a conversation picks its model.
  admit(access);
  offerKey(access);
  offerPull(mesh.access?.api_pull);
  showChatModel();
  showApi(chosenModel(), hasKey() || access !== "full");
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

/** Marks what the page shows as outdated, and says why. */
function showOutage(headline, ...details) {
  document.body.classList.add("stale");
  say("bad", headline, ...details);
}

function showRefusal({ code, message }) {
  access = "none";
  admit(access);
  if (code === "invalid_api_key") offerKey(access);
  showOutage("Refused.", ...prose(inline(message)));
}

/** Applies an event of the stream to `parts`. */
function merge(parts, data) {
  const news = JSON.parse(data, (_, value) => (typeof value === "string" ? inline(value) : value));
  for (const [name, part] of Object.entries(news)) {
    if (part === null) delete parts[name];
    else parts[name] = part;
  }
}

/** Follows the picked model until the connection ends. Returns true if the page is to reconnect at once. */
async function follow() {
  const parts = {};
  const connection = new AbortController();
  const { signal } = connection;
  let listedAt = -Infinity;
  let silence;
  const heard = () => {
    clearTimeout(silence);
    silence = setTimeout(() => connection.abort(), SILENCE_MS);
  };
  document.addEventListener("visibilitychange", () => document.hidden && connection.abort(), { signal });
  document.addEventListener("reconnect", () => connection.abort(OUTDATED), { signal });
  try {
    heard();
    const response = await ask(`/v1/coel/mesh${pickedId() ? `?model=${pickedId()}` : ""}`, { signal });
    if (!response.ok) return showRefusal((await response.json()).error);
    for await (const data of events(response)) {
      heard();
      if (data) merge(parts, data);
      if (!parts.health) continue;
      // The node refuses a wrong key, so one that gets no names is limited to inference.
      access = parts.words ? "full" : hasKey() ? "inference" : "none";
      if (access !== "none") retryMarkdown();
      if (access === "inference" && performance.now() - listedAt > LISTING_PERIOD_MS) {
        parts.models = await listModels(signal);
        listedAt = performance.now();
      }
      document.body.classList.remove("stale");
      mesh = read(parts);
      // By itself, so that a fault in it is none of the connection's.
      queueMicrotask(show);
    }
    // The node ends the stream of a model or a key that was removed.
    if (parts.health) return true;
  } catch {
    // Told below, whatever broke it.
  } finally {
    clearTimeout(silence);
    connection.abort();
  }
  if (signal.reason === OUTDATED) return true;
  if (!document.hidden) showOutage("This node is not responding.", "Reconnecting …");
}

/** Tokens a second over the last two minutes. */
const speeds = Array(120).fill(0);
setInterval(() => {
  speeds.shift();
  speeds.push(mesh && !document.body.matches(".stale") ? mesh.tokensPerSecond : 0);
  const most = Math.max(1, ...speeds);
  find("#speed polyline").setAttribute("points", speeds.map((speed, x) => `${x},${27 - (26 * speed) / most}`).join(" "));
  find("#speed output").textContent = mesh ? speeds.at(-1).toFixed(1) : "–";
}, 1000);

for (;;) {
  if (await follow()) continue;
  await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
  // A page that nobody sees asks for nothing.
  while (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
}
