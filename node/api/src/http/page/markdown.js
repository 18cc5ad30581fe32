// Shows a reply as Markdown while it streams. The node parses it into a tree, and only the elements listed here are made of that.

import { post } from "./stream.js";
import { element, printable } from "./text.js";

const TAGS = new Set("p h3 h4 h5 h6 blockquote pre code ul ol li em strong del a table tr th td hr".split(" "));
/** The pause between two renderings of a growing reply. */
const PAUSE_MS = 100;
/** A node that takes longer leaves the reply as plain text. */
const TIMEOUT_MS = 10_000;

function build(node) {
  if (typeof node === "string") return new Text(printable(node));
  const { tag, href, start, align, children } = node;
  const isLink = tag === "a" && /^(https?|mailto):/i.test(href);
  const link = isLink && { href, title: href, target: "_blank", rel: "noopener noreferrer" };
  const made = element(TAGS.has(tag) ? tag : "span", { start, "data-align": align, ...link });
  for (const child of children) made.append(build(child));
  // An image without a description.
  if (isLink && !children.length) made.append(printable(href));
  return made;
}

async function render(text) {
  try {
    const response = await post("/v1/coel/markdown", { text }, AbortSignal.timeout(TIMEOUT_MS));
    if (response.ok) return (await response.json()).nodes.map(build);
  } catch {
    // The reply is shown as it was written.
  }
  return [element("p", {}, printable(text))];
}

/** Replaces only the blocks that differ, so that a selection in the earlier ones stays. */
function update(parent, blocks) {
  const old = [...parent.childNodes];
  blocks.forEach((block, index) => {
    if (!old[index]) parent.append(block);
    else if (!old[index].isEqualNode(block)) old[index].replaceWith(block);
  });
  old.slice(blocks.length).forEach((block) => block.remove());
}

/**
 * Returns a function that shows the text so far in `parent`, and resolves once it is shown.
 * Each change of the page is passed to `change`, which runs it.
 */
export function markdownView(parent, change) {
  let wanted = "", shown = "", running;
  const run = async () => {
    do {
      const text = wanted, blocks = await render(text);
      change(() => update(parent, blocks));
      shown = text;
      await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
    } while (shown !== wanted);
    running = undefined;
  };
  return (text) => {
    wanted = text;
    return shown === wanted ? running : (running ??= run());
  };
}
