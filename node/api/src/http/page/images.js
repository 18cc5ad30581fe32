// The images of the chat's next message, which are pasted, dropped or chosen.

import { chosenModel } from "./models.js";
import { bytes, element, inline } from "./text.js";
import { address } from "./views.js";

const TYPES = ["image/png", "image/jpeg", "image/webp", "image/gif", "image/bmp"];
const FILE_BYTES_MAX = 40 << 20;
/** Maximum size of a conversation's images in Base64. The rest of the API's 64 MiB is for text. */
const ENCODED_BYTES_MAX = 56 << 20;

const [tray, problem, chooser, button, question] = ["#attached", "#image-problem", "#image-files", "#add-image", "#question"].map((what) => document.querySelector(what));

/** Each has a `name` and a data `url`. */
let attached = [];
/** Files are read one after the other, so that they keep their order. */
let reading = Promise.resolve();

chooser.accept = TYPES.join();
button.addEventListener("click", () => chooser.click());
chooser.addEventListener("change", () => {
  attach(chooser.files);
  chooser.value = "";
});
document.addEventListener("paste", (event) => {
  const { files, types } = event.clipboardData;
  // Office programs add a picture of the text that was copied.
  const isRichText = types.includes("text/html") && /\s/.test(event.clipboardData.getData("text/plain"));
  if (!files.length || isRichText || address().view !== "chat") return;
  event.preventDefault();
  attach(files);
});
// Anywhere on the page, because the browser would otherwise open the file in place of the conversation.
document.addEventListener("dragover", (event) => event.dataTransfer.types.includes("Files") && event.preventDefault());
document.addEventListener("drop", (event) => {
  if (!event.dataTransfer.files.length) return;
  event.preventDefault();
  if (address().view !== "chat") document.querySelector("nav [href^='#chat']:not([hidden])")?.click();
  attach(event.dataTransfer.files);
});

function attach(files) {
  problem.textContent = "";
  for (const file of files) reading = reading.then(() => read(file)).catch((error) => (problem.textContent = error.message));
  question.focus();
}

async function read(file) {
  const model = chosenModel(), name = inline(file.name);
  if (model && model.kind !== "vision") throw new Error(`${model.name} reads only text.`);
  // A file without an extension has no type, and is left to the node.
  if (file.type && !TYPES.includes(file.type)) throw new Error(`${name} is not a PNG, JPEG, WebP, GIF or BMP image.`);
  if (file.size > FILE_BYTES_MAX) throw new Error(`${name} is larger than ${bytes(FILE_BYTES_MAX)}.`);
  const url = await new Promise((resolve, reject) => {
    const reader = new FileReader();
    reader.onloadend = () => (reader.error ? reject(new Error(`${name} cannot be read.`)) : resolve(reader.result));
    reader.readAsDataURL(file);
  });
  showImages([...attached, { name, url }]);
}

export function showImages(images) {
  attached = images;
  tray.replaceChildren(...images.map(removable));
}

function removable(image) {
  const remove = element("button", { type: "button", title: "Remove", "aria-label": `Remove ${image.name}` }, thumbnail(image));
  remove.addEventListener("click", () => {
    showImages(attached.filter((other) => other !== image));
    question.focus();
  });
  return remove;
}

export const thumbnail = ({ name, url }) => element("img", { src: url, alt: name });

export const offerImages = (model) => (button.hidden = model?.kind !== "vision");

export const attachedImages = () => attached;

/** Resolves once the files that are being attached are read. It also clears the message about one that was refused. */
export async function untilImagesRead() {
  await reading;
  problem.textContent = "";
}

/** The API's messages for these turns, and the number of images left out: the oldest that exceed a request's size, or all for a text model. */
export function withImages(turns, model) {
  let left = model?.kind === "vision" ? ENCODED_BYTES_MAX : 0, omitted = 0;
  const part = ({ url }) => {
    if ((left -= url.length) >= 0) return { type: "image_url", image_url: { url } };
    omitted++;
    return { type: "text", text: "[image omitted]" };
  };
  const message = ({ role, content, images }) => ({ role, content: images?.length ? [...[...images].reverse().map(part).reverse(), { type: "text", text: content }] : content });
  const messages = [...turns].reverse().map(message).reverse();
  return { messages, omitted };
}
