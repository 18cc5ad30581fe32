// The page's views. The address names one as `#VIEW` or `#VIEW/ITEM`, so that reloading and going back keep it.

const FIRST = "overview";
/** The views that require an API key, with the kinds of access that open each. */
const GUARDED = { chat: ["full", "inference"], models: ["full"], requests: ["full"] };

const views = [...document.querySelectorAll("main [data-view]")];
const tab = (view) => document.querySelector(`nav [href^='#${view}']`);

/** Undefined until the node has replied. */
let access;

const isOpen = (view) => GUARDED[view]?.includes(access) ?? true;

/** The `view` to show, and the `item` within it. */
export function address() {
  const [view, item] = location.hash.slice(1).split("/");
  const exists = views.some(({ dataset }) => dataset.view === view);
  if (!exists) return { view: FIRST };
  if (isOpen(view)) return { view, item };
  return access === undefined ? {} : { view: FIRST };
}

/** Sets the viewer's access: "full", "inference" or "none". */
export function admit(granted) {
  if (access === granted) return;
  access = granted;
  for (const view of Object.keys(GUARDED)) tab(view).hidden = !isOpen(view);
  show();
}

/** Shows a view at once. With `replace`, the browser's history gets no new entry. */
export function go(hash, { replace } = {}) {
  if (replace || hash === location.hash) history.replaceState(null, "", hash);
  else history.pushState(null, "", hash);
  show();
}

/** Calls `listener` after each change of the view or its item. */
export const onView = (listener) => document.addEventListener("view", listener);

function show() {
  const { view } = address();
  document.body.dataset.view = view ?? "";
  for (const one of views) {
    one.hidden = one.dataset.view !== view;
    tab(one.dataset.view).ariaCurrent = one.hidden ? null : "page";
  }
  // The tab leads back to the item that was last open.
  if (view && location.hash.startsWith(`#${view}`)) tab(view).setAttribute("href", location.hash);
  document.dispatchEvent(new Event("view"));
}

addEventListener("hashchange", () => {
  show();
  scrollTo(0, 0);
});
show();
