// The page's views. The address names one as `#VIEW` or `#VIEW/ITEM`, so that reloading and going back keep it.

const FIRST = "overview";
/** The views that require the API key. */
const GUARDED = ["chat", "models", "requests"];

const views = [...document.querySelectorAll("main [data-view]")];
const tab = (view) => document.querySelector(`nav [href^='#${view}']`);

/** Undefined until the node has replied. */
let isAdmitted;

/** The `view` to show, and the `item` within it. */
export function address() {
  const [view, item] = location.hash.slice(1).split("/");
  const exists = views.some(({ dataset }) => dataset.view === view);
  if (!exists) return { view: FIRST };
  if (isAdmitted || !GUARDED.includes(view)) return { view, item };
  return isAdmitted === undefined ? {} : { view: FIRST };
}

/** Sets whether the viewer may see the guarded views. */
export function admit(isKeyHolder) {
  if (isAdmitted === isKeyHolder) return;
  isAdmitted = isKeyHolder;
  for (const view of GUARDED) tab(view).hidden = !isAdmitted;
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
