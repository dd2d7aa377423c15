/** A button that asks first, and shows the command that does the same. */

import { ApiError } from "../core/http.js";
import { html, useLayoutEffect, useRef, useState } from "../core/preact.js";
import { may } from "../core/session.js";
import { Store, useStore } from "../core/store.js";
import { perform } from "../core/tasks.js";
import { Field } from "./field.js";
import { Dialog } from "./layout.js";
import { Command, ErrorNote } from "./notes.js";

/** @typedef {Record<string, any>} Values */
/** @typedef {{content: unknown, value?: unknown, danger?: boolean, empty?: boolean}} Review */
/**
 * @typedef {object} ActionProps
 * @property {string} label
 * @property {string} [title]
 * @property {unknown} [text] what will happen
 * @property {string} [needs] the permission without which it is not shown
 * @property {boolean} [primary]
 * @property {boolean} [small]
 * @property {boolean} [disabled]
 * @property {boolean} [danger]
 * @property {string} [confirm] what the user must type
 * @property {(import("./field.js").FieldProps & {name: string, shown?: (values: Values) => unknown, half?: boolean})[]} [fields]
 * @property {(values: Values, options: import("../core/api.js").Options) => Promise<Review>} [review] changes nothing; the user sees its result before `run`
 * @property {(values: Values) => string} command
 * @property {(values: Values, options: import("../core/tasks.js").TaskOptions, reviewed?: any) => Promise<any>} run
 * @property {(result: any, values: Values) => unknown} [outcome] what the user must read or copy afterwards
 * @property {(result: any, values: Values) => void} [onDone]
 */

/** The dialog is not part of its button, so it keeps its object and its input whatever a poll changes. */
const opened = new Store(/** @type {ActionProps | null} */ (null));

const outcomes = new Store(/** @type {{title: string, content: unknown}[]} */ ([]));

/** @param {ActionProps} action */
export function Action(action) {
  if (!may(action.needs ?? "operate")) return null;
  const looks = ["primary", "small", "danger"].filter((look) => action[look]).join(" ");
  return html`<button
    type="button"
    class=${looks}
    disabled=${action.disabled}
    onClick=${() => opened.set({ ...action })}
  >
    ${action.label}
  </button>`;
}

export function OpenedAction() {
  const action = useStore(opened);
  useLayoutEffect(() => () => opened.set(null), []);
  useLayoutEffect(() => () => outcomes.set([]), []);
  const [outcome, ...later] = useStore(outcomes);
  if (action) return html`<${ActionDialog} key=${action} action=${action} />`;
  if (!outcome) return null;
  const close = () => outcomes.set(later);
  return html`<${Dialog} key=${outcome} title=${outcome.title} onClose=${close}>
    ${outcome.content}
    <div class="row end"><button class="primary" onClick=${close}>Close</button></div>
  <//>`;
}

/** @param {import("./field.js").FieldProps} field */
const firstValue = ({ value, type, options }) =>
  value ?? (type === "checkbox" ? false : (options?.flat()[0] ?? ""));

/** @param {{action: ActionProps}} props */
function ActionDialog({ action }) {
  const { label, title = label, text, fields = [], confirm = "" } = action;
  const [values, setValues] = useState(
    Object.fromEntries(fields.map((field) => [field.name, firstValue(field)])),
  );
  const [typed, setTyped] = useState("");
  const [{ error, progress }, setAttempt] = useState(
    /** @type {{error?: ApiError, progress?: string}} */ ({}),
  );
  const [latest, setLatest] = useState(/** @type {(Review & {of: Values}) | null} */ (null));
  const review = latest?.of === values ? latest : null;
  const danger = action.danger || review?.danger;
  const buttons = useRef(/** @type {HTMLElement | null} */ (null));
  useLayoutEffect(() => void (action.review && !fields.length && submit()), []);
  useLayoutEffect(
    () => void ((review || error) && buttons.current?.scrollIntoView({ block: "nearest" })),
    [review, error],
  );
  const busy = useRef(false);
  const isOpen = () => opened.value === action;
  const close = () => isOpen() && opened.set(null);

  /** The dialog stays until the cluster has taken the work, so a refusal loses no input. @param {import("../core/tasks.js").TaskOptions} options */
  function work(options) {
    const closing = (tell) => (news) => {
      close();
      tell(news);
    };
    return action.run(
      values,
      {
        ...options,
        onProgress: closing(options.onProgress),
        onStep: closing(options.onStep),
      },
      review?.value,
    );
  }

  /** @param {Event} [event] */
  async function submit(event) {
    event?.preventDefault();
    if (busy.current) return;
    busy.current = true;
    setAttempt({});
    try {
      if (action.review && !review) {
        const found = await action.review(values, {
          onProgress: (row) => setAttempt({ progress: row.progress?.text }),
        });
        busy.current = false;
        return setLatest({ ...found, of: values });
      }
      const result = await perform(title, action.command(values), work, isOpen);
      close();
      const content = action.outcome?.(result, values);
      if (content) outcomes.set([...outcomes.value, { title, content }]);
      action.onDone?.(result, values);
    } catch (thrown) {
      busy.current = false;
      setLatest(null);
      setAttempt({ error: ApiError.of(thrown) });
    }
  }

  const inputs = fields.map(({ shown, half, ...field }) => {
    if (shown && !shown(values)) return null;
    const onValue = (value) => setValues((old) => ({ ...old, [field.name]: value }));
    return html`<div class=${half ? "half" : ""}>
      <${Field} ...${field} value=${values[field.name]} onValue=${onValue} />
    </div>`;
  });
  const asksNothing = !fields.length && !confirm;
  return html`<${Dialog} title=${title} onClose=${close}>
    <form class="stack" onSubmit=${submit}>
      ${text && html`<div>${text}</div>`} ${fields.length > 0 && html`<div class="fields">${inputs}</div>`}
      ${review && html`<section class="stack" aria-label="Plan">${review.content}</section>`}
      ${confirm && html`<${Field} label="Type ${confirm} to confirm" value=${typed} onValue=${setTyped} />`}
      <${Command} line=${action.command(values)} />
      <${ErrorNote} error=${error} />
      ${busy.current && progress && html`<small role="status">${progress}</small>`}
      <div class="row end" ref=${buttons}>
        ${busy.current && html`<span class="state busy">Working…</span>`}
        <button type="button" autofocus=${asksNothing && danger} onClick=${close}>
          ${busy.current ? "Hide" : "Cancel"}
        </button>
        <button
          type="submit"
          class=${danger ? "primary danger" : "primary"}
          autofocus=${asksNothing && !danger}
          disabled=${busy.current || typed !== confirm || review?.empty}
        >
          ${action.review ? (review ? "Apply" : "Plan") : label}
        </button>
      </div>
    </form>
  <//>`;
}
