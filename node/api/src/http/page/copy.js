// The buttons that copy the text before them.

const FEEDBACK_MS = 2_000;

for (const button of document.querySelectorAll(".copyable button")) {
  button.addEventListener("click", async () => {
    button.textContent = (await copy(button.previousElementSibling)) ? "Copied" : "Selected";
    setTimeout(() => (button.textContent = "Copy"), FEEDBACK_MS);
  });
}

/** Returns false if the text could only be selected. */
async function copy(source) {
  try {
    await navigator.clipboard.writeText(source.textContent);
    return true;
  } catch {
    // A page that another machine serves over plain HTTP has no clipboard API.
    getSelection().selectAllChildren(source);
    return document.execCommand("copy");
  }
}
