// The form that takes the API key, and the button that forgets it.

import { hasKey, reconnect, setKey } from "./stream.js";

const NOTES = {
  none: "Names, warnings, models and the chat require the API key.",
  inference: "This key is limited to inference. It can chat, but names, warnings and models require another key.",
};

const form = document.querySelector("#key");
const field = form.querySelector("input");
const forget = document.querySelector("#forget-key");

form.addEventListener("submit", (event) => {
  event.preventDefault();
  setKey(field.value);
  field.value = "";
  reconnect();
});
forget.addEventListener("click", () => {
  setKey("");
  // Clears everything that the key has shown.
  location.reload();
});

/** Asks for a key unless the `access` is "full". The others are "inference" and "none". */
export function offerKey(access) {
  form.hidden = access === "full";
  form.dataset.access = access;
  form.querySelector(".note").textContent = NOTES[access] ?? "";
  forget.hidden = !hasKey();
}
