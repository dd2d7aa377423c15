/** The user's running tasks. They continue when the view changes. */

import { ApiError } from "./http.js";
import { refresh } from "./queries.js";
import { Store } from "./store.js";

const DONE_SHOWN_MS = 6000;
const NOTES_SHOWN_MS = 20_000;
const ENDED_MAX = 20;

/**
 * @typedef {object} Task
 * @property {string} title
 * @property {string} command
 * @property {"running" | "done" | "failed"} state
 * @property {string[]} notes
 * @property {string} [progress]
 * @property {string} [operation]
 * @property {ApiError} [error]
 */
/** @typedef {import("./api.js").Options & {onStep: (text: string) => void}} TaskOptions */

export const tasks = new Store(/** @type {Task[]} */ ([]));

/** @param {Task} task */
export const dismiss = (task) => tasks.set(tasks.value.filter((each) => each !== task));

/** A task stays while its user is in another tab. @param {Task} task */
function dismissLater(task) {
  setTimeout(
    () => (document.hidden ? dismissLater : dismiss)(task),
    task.notes.length ? NOTES_SHOWN_MS : DONE_SHOWN_MS,
  );
}

/**
 * Runs the work, and shows it in the tray. An outcome that is not `ok` is thrown as an error.
 * @template T
 * @param {string} title
 * @param {string} command
 * @param {(options: TaskOptions) => Promise<T>} work
 * @param {() => boolean} showsError whether the caller shows an error itself by then
 */
export async function perform(title, command, work, showsError = () => false) {
  /** @type {Task} */
  const task = { title, command, state: "running", notes: [] };
  /** @param {Partial<Task>} changes */
  function update(changes) {
    Object.assign(task, changes);
    tasks.set([...tasks.value]);
  }
  tasks.value
    .filter((each) => each.state !== "running")
    .slice(0, -ENDED_MAX)
    .forEach(dismiss);
  tasks.set([...tasks.value, task]);
  try {
    const result = await work({
      onProgress: (row) => update({ operation: row.id, progress: progressOf(row) }),
      onStep: (progress) => update({ progress }),
      onWarnings: (notes) => update({ notes }),
    });
    update({ state: "done", notes: [...task.notes, ...notesOf(result)] });
    dismissLater(task);
    return result;
  } catch (error) {
    if (showsError()) dismiss(task);
    else update({ state: "failed", error: ApiError.of(error) });
    throw error;
  } finally {
    refresh();
  }
}

/** A drain, or work on a whole VE, reports on several VMs. @param {Luc.OperationRow} row */
function progressOf({ progress, subject }) {
  if (!progress) return "";
  const failed = progress.kind === "migration.failed" && "migration failed";
  return [progress.subject !== subject && progress.subject, failed, progress.text].filter(Boolean).join(": ");
}

/** Throws if an outcome has failed. @param {any} result */
function notesOf(result) {
  /** @type {Luc.Outcome[]} */
  const outcomes = [result].flat().filter((each) => typeof each?.ok === "boolean");
  const failed = outcomes.filter((each) => !each.ok);
  if (!failed.length) return outcomes.filter((each) => each.note).map((each) => `${each.vm}: ${each.note}`);
  const message = failed.map((each) => `${each.vm}: ${each.error}`).join("\n");
  const done = outcomes.length - failed.length;
  throw new ApiError({ message, hint: done ? `Done: ${done} of ${outcomes.length}.` : "" }, 409);
}
