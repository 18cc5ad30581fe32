// What a tab keeps across reloads: the API key, the picked model and drafts.

const PREFIX = "coel-";

/** Also serves a browser whose storage is blocked or full, which throws on access. */
const values = new Map();

/** The text that is kept under `name`, or an empty one. */
export function recall(name) {
  try {
    return values.get(name) ?? sessionStorage.getItem(PREFIX + name) ?? "";
  } catch {
    return "";
  }
}

/** Keeps `text` under `name`. An empty text forgets it. */
export function remember(name, text) {
  values.set(name, text);
  try {
    sessionStorage.removeItem(PREFIX + name);
    if (text) sessionStorage.setItem(PREFIX + name, text);
  } catch {
    // It lasts until the next reload.
  }
}
