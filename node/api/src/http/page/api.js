// The address of the API as this browser reaches it, and a request to copy.

import { base } from "./stream.js";
import { renew } from "./text.js";

const section = document.querySelector("#api");

section.querySelector("#openai-url").textContent = `${base}/v1`;
section.querySelector("#base-url").textContent = base;

/** The snippet refers to the key by a variable, so that it is safe to share. */
export function showApi(model, needsKey) {
  // A name that a shell could interpret gives way to the id.
  const name = !model ? "default" : /^[\w./:@+-]+$/.test(model.name) ? model.name : model.id;
  const lines = [
    `curl '${base}/v1/chat/completions'`,
    needsKey && '-H "Authorization: Bearer $COEL_API_KEY"',
    "-H 'Content-Type: application/json'",
    `-d '{"model": "${name}", "messages": [{"role": "user", "content": "Hello"}]}'`,
  ];
  renew(section.querySelector("#snippet"), lines.filter(Boolean).join(" \\\n  "));
}
