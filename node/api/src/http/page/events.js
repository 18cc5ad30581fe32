// What happened in the mesh, in words.

import { bytes, count, element, list, renew } from "./text.js";

const SENTENCES = {
  joined: (event, name) => `${name} joined`,
  left: (event, name) => `${name} is no longer in the mesh`,
  down: (event, name) => `${name} is down`,
  back: (event, name) => `${name} is back`,
  leads: (event, name) => `${name} became leader`,
  placed: ({ added, removed }) => `Placement updated: ${list([added && `${count(added, "replica")} added`, removed && `${count(removed, "replica")} removed`].filter(Boolean))}`,
  split: ({ stages }) => (stages ? `The layers were divided into ${count(stages, "stage")}` : "Each node runs all layers again"),
  move: ({ text }) => text,
  loaded: ({ experts }, name) => `${name} loaded ${count(experts, "expert")}`,
  fetched: ({ bytes: fetched }, name) => `${name} fetched ${bytes(fetched)}`,
};

export function showEvents(mesh) {
  const items = mesh.events.filter(({ kind }) => SENTENCES[kind]).map((event) => {
    const at = new Date(event.at_ms);
    const time = element("time", { datetime: at.toISOString(), title: at.toLocaleString() }, at.toLocaleTimeString([], { hour12: false }));
    return element("li", { class: event.kind, "data-cause": event.cause }, time, " ", SENTENCES[event.kind](event, mesh.name(event.node)));
  });
  renew(document.querySelector("#events ol"), ...items);
  document.querySelector("#events").hidden = !items.length;
}
