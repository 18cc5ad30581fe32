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

/** The `blocks` of a text. If the node does not parse it, they show it as it was written, and `mayRetry` says whether that may change. */
async function render(text) {
  const plain = (mayRetry) => ({ blocks: [element("p", {}, printable(text))], mayRetry });
  try {
    const response = await post("/v1/coel/markdown", { text }, AbortSignal.timeout(TIMEOUT_MS));
    return response.ok ? { blocks: (await response.json()).nodes.map(build) } : plain(response.status !== 400);
  } catch {
    return plain(true);
  }
}

/** A function for each reply that is plain text because the node was unavailable. */
const retries = new Set();

/** Formats those replies, now that the node is there. */
export function retryMarkdown() {
  for (const retry of retries) retry();
  retries.clear();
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
      shown = wanted;
      const { blocks, mayRetry } = await render(shown);
      change(() => update(parent, blocks));
      if (mayRetry) retries.add(retry);
      await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
    } while (shown !== wanted);
    running = undefined;
  };
  const retry = () => {
    shown = undefined;
    running ??= run();
  };
  return (text) => {
    wanted = text;
    return shown === wanted ? running : (running ??= run());
  };
}
