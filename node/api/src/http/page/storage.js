// Keeps the chat's exchanges, each a question with its reply, in the browser's IndexedDB.
//
// Each exchange is a record of its own, so two tabs never overwrite each other's messages. Its images are another
// record, so that the text is still kept when they exceed the quota. No function here throws: a record of the wrong
// shape is skipped, and a failed write is reported on the page.

const DATABASE = "coel";
const STORES = ["exchanges", "images"];
/** The type of each field of a stored exchange. */
const FIELDS = { id: "string", chat: "string", at: "number", model: "string", modelName: "string", question: "string", imageCount: "number", thought: "string", reply: "string", note: "string", state: "string" };

const problem = document.querySelector("#storage-problem");
let connection;
/** Writes take turns. Chromium would otherwise count one that exceeds the quota against those that overlap it. */
let writing = Promise.resolve();

export const newId = () => crypto.getRandomValues(new BigUint64Array(1))[0].toString(36);

/** All stored exchanges. */
export async function loadExchanges() {
  const records = await transact("exchanges", "readonly", (store) => store.getAll()).catch(() => []);
  const isValid = (record) => Object.entries(FIELDS).every(([name, type]) => typeof record[name] === type) && /^\w+$/.test(record.chat);
  // Earlier releases stored no model name.
  return records.map((record) => ({ modelName: "", ...record })).filter(isValid).map(storedFields);
}

/** Those of an exchange's images that were stored. */
export async function loadImages({ id, imageCount }) {
  const images = imageCount ? await transact("images", "readonly", (store) => store.get(id)).catch(() => []) : [];
  const isValid = (image) => typeof image?.name === "string" && typeof image.url === "string" && image.url.startsWith("data:");
  return Array.isArray(images) ? images.filter(isValid) : [];
}

export function saveExchange(exchange) {
  const record = storedFields(exchange);
  return write("exchanges", (store) => store.put(record, record.id), "This conversation will not survive a reload");
}

export const saveImages = ({ id, images }) => write("images", (store) => store.put(images, id), "The images will not survive a reload");

export function removeExchanges(exchanges) {
  const remove = (store) => exchanges.map(({ id }) => store.delete(id)).at(-1);
  return Promise.all(STORES.map((name) => write(name, remove, "The deleted messages may return after a reload")));
}

export const clearStorageProblem = () => (problem.textContent = "");

export const storedFields = (exchange) => Object.fromEntries(Object.keys(FIELDS).map((name) => [name, exchange[name]]));

function write(name, request, consequence) {
  const report = (error) => {
    const isFull = error?.name === "QuotaExceededError";
    const cause = isFull ? "the browser's storage is full. Delete older conversations to make room" : "the browser's storage is blocked or damaged";
    problem.textContent = `${consequence}, because ${cause}.`;
  };
  writing = writing.then(() => transact(name, "readwrite", request)).catch(report);
  return writing;
}

/** Resolves to the result of the request that `request` makes of a store, once the transaction has committed. */
async function transact(name, mode, request) {
  const database = await (connection ??= connect());
  return new Promise((resolve, reject) => {
    const transaction = database.transaction(name, mode);
    const made = request(transaction.objectStore(name));
    transaction.oncomplete = () => resolve(made?.result);
    transaction.onabort = () => reject(transaction.error);
  });
}

function connect() {
  const connecting = new Promise((resolve, reject) => {
    const opening = indexedDB.open(DATABASE, 1);
    opening.onupgradeneeded = () => STORES.forEach((name) => opening.result.createObjectStore(name));
    opening.onerror = () => reject(opening.error);
    opening.onsuccess = () => resolve(opening.result);
  });
  // After a failure, or when the user clears the site's data, the next write connects again.
  const forget = () => (connection = undefined);
  connecting.then((database) => {
    database.onclose = forget;
    database.onversionchange = () => {
      database.close();
      forget();
    };
  }, forget);
  return connecting;
}
