// Shows one question and its reply.

import { thumbnail } from "./images.js";
import { markdownView } from "./markdown.js";
import { count, element, printable, prose, renew } from "./text.js";

/**
 * Returns the exchange's `root` element, and an `update` function that resolves once the exchange is shown as it is now.
 * Each change of the page is passed to `change`, which runs it.
 */
export function exchangeView(exchange, change) {
  const lostImages = exchange.imageCount - exchange.images.length;
  const lost = lostImages > 0 ? element("small", {}, `${count(lostImages, "image")} not kept`) : "";
  const question = element("p", { class: "user" }, ...exchange.images.map(thumbnail), lost, printable(exchange.question));
  const thought = new Text();
  const thoughts = element("details", {}, element("summary", {}, "Reasoning"), thought);
  const reply = element("div", { class: "assistant" });
  const note = element("p", { class: "note" });
  const showReply = markdownView(reply, change);
  const update = () => {
    change(() => {
      thoughts.hidden = !exchange.thought;
      extend(thought, printable(exchange.thought));
      note.classList.toggle("error", exchange.state === "failed");
      renew(note, ...(exchange.modelName ? [`${exchange.modelName}: `] : []), ...prose(printable(exchange.note)));
    });
    return showReply(exchange.reply);
  };
  return { root: element("article", {}, question, thoughts, reply, note), update };
}

/** Sets the text of `node`. Appending, where that is enough, keeps a selection. */
function extend(node, text) {
  if (text.startsWith(node.data)) node.appendData(text.slice(node.length));
  else node.data = text;
}
