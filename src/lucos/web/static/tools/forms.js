// What forms outside a dialog share.

import { useState } from "../kit.js";

/** The state of a form's work. `attempt` starts nothing while earlier work is running. */
export function useAttempt() {
  const [busy, setBusy] = useState(false);
  const [error, setError] = useState(/** @type {Error | null} */ (null));
  /** @type {(work: () => Promise<unknown>) => (event?: Event) => Promise<void>} */
  const attempt = (work) => async (event) => {
    event?.preventDefault();
    if (busy) return;
    setBusy(true);
    setError(null);
    await work().catch(setError);
    setBusy(false);
  };
  return { busy, error, attempt, forget: () => setError(null) };
}

/** @param {string} text */
export const words = (text) => text.split(/[\s,]+/).filter(Boolean);

/** An option of a command, once for each value that is not empty. @param {string} name @param {string[]} values */
export const option = (name, ...values) => values.flatMap((value) => (value ? [name, value] : []));

/** Has the browser save a file. @param {string} name @param {BlobPart[]} parts */
export function saveFile(name, parts) {
  const href = URL.createObjectURL(new Blob(parts, { type: "application/octet-stream" }));
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}
