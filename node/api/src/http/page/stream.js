// What the node is asked: requests with the API key, and replies as server-sent events. EventSource can carry no key.

const KEY = "coel-api-key";

/** Kept for as long as the tab is open. What no header can carry is no key. */
export const setKey = (key) => sessionStorage.setItem(KEY, /^[\x20-\x7e]*$/.test(key) ? key : "?");

export const hasKey = () => Boolean(sessionStorage.getItem(KEY));

export function ask(path, options = {}) {
  const key = sessionStorage.getItem(KEY);
  const headers = { ...options.headers, ...(key && { authorization: `Bearer ${key}` }) };
  return fetch(path, { ...options, headers });
}

/** The data of each event; an empty text for a heartbeat. */
export async function* events(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const blocks = (rest + value).split("\n\n");
    rest = blocks.pop();
    for (const block of blocks) {
      const lines = block.split("\n").filter((line) => line.startsWith("data:"));
      yield lines.map((line) => line.slice(5).replace(/^ /, "")).join("\n");
    }
  }
}
