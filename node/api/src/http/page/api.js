// The address of the API as this browser reaches it, and a request to copy.

import { renew } from "./text.js";

const FEEDBACK_MS = 2_000;
const section = document.querySelector("#api");

section.querySelector("#openai-url").textContent = `${location.origin}/v1`;
section.querySelector("#base-url").textContent = location.origin;

/** The snippet refers to the key by a variable, so that it is safe to share. */
export function showApi(model, needsKey) {
  // A name that a shell could interpret gives way to the id.
  const name = !model ? "default" : /^[\w./:@+-]+$/.test(model.name) ? model.name : model.id;
  const lines = [
    `curl '${location.origin}/v1/chat/completions'`,
    needsKey && '-H "Authorization: Bearer $COEL_API_KEY"',
    "-H 'Content-Type: application/json'",
    `-d '{"model": "${name}", "messages": [{"role": "user", "content": "Hello"}]}'`,
  ];
  renew(section.querySelector("#snippet"), lines.filter(Boolean).join(" \\\n  "));
}

for (const button of section.querySelectorAll("button")) {
  button.addEventListener("click", async () => {
    button.textContent = (await copy(button.previousElementSibling)) ? "Copied" : "Selected";
    setTimeout(() => (button.textContent = "Copy"), FEEDBACK_MS);
  });
}

/** Returns false if the text could only be selected. */
async function copy(source) {
  try {
    await navigator.clipboard.writeText(source.textContent);
    return true;
  } catch {
    // A page that another machine serves over plain HTTP has no clipboard API.
    getSelection().selectAllChildren(source);
    return document.execCommand("copy");
  }
}
