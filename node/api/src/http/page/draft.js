// The message that is being written. Each conversation has its own, whose text survives a reload.

import { attachedImages, showImages } from "./images.js";
import { recall, remember } from "./session.js";

const field = document.querySelector("#question");

/** The conversation whose draft is shown, by its id. A new conversation has the empty id. */
let shown = "";
/** The images of the other drafts. */
const images = new Map();

const textOf = (chat) => recall(`draft/${chat}`);
const imagesOf = (chat) => (chat === shown ? attachedImages() : (images.get(chat) ?? []));

field.value = textOf(shown);
field.addEventListener("input", () => remember(`draft/${shown}`, field.value));

function setDraft(chat, text, attached) {
  remember(`draft/${chat}`, text);
  if (chat !== shown) return images.set(chat, attached);
  field.value = text;
  showImages(attached);
}

export function openDraft(chat) {
  if (chat === shown) return;
  const attached = imagesOf(chat);
  images.set(shown, attachedImages());
  images.delete(chat);
  shown = chat;
  setDraft(chat, textOf(chat), attached);
}

/** The `text` and `images` of the draft that is shown. */
export const shownDraft = () => ({ text: field.value.trim(), images: attachedImages() });

export const clearDraft = (chat = shown) => setDraft(chat, "", []);

/** Puts a message that failed back, before whatever has been written since. */
export function restoreDraft(chat, text, attached) {
  setDraft(chat, [text, textOf(chat)].filter(Boolean).join("\n\n"), [...attached, ...imagesOf(chat)]);
}
