/** Feedback components: notes, errors, waits and commands. */

import { html, useState } from "../core/preact.js";
import { readable } from "../core/words.js";

/** @param {{tone?: string, children: unknown}} props */
export const Note = ({ tone = "", children }) => html`<div class="note ${tone}">${children}</div>`;

/** @param {{children: unknown}} props */
export const Empty = ({ children }) => html`<div class="empty">${children}</div>`;

export const Waiting = () => html`<div class="empty waiting" aria-busy="true">Loading…</div>`;

/** @param {{error?: {message: string, hint?: string} | null}} props */
export function ErrorNote({ error }) {
  if (!error) return null;
  return html`<div class="note bad" role="alert">
    <strong>${readable(error.message)}</strong>${error.hint && html`<p>${error.hint}</p>`}
  </div>`;
}

/** @param {{query: import("../core/queries.js").Query<any>, children: (data: any) => unknown}} props */
export function Loaded({ query: { data, error, warnings }, children }) {
  return html`<${ErrorNote} error=${error} />
    ${warnings.map((text) => html`<${Note} tone="warn">${readable(text)}<//>`)}
    ${data !== undefined ? children(data) : !error && html`<${Waiting} />`}`;
}

/** @param {{line: string}} props */
export function Command({ line }) {
  const [tried, setTried] = useState({ line: "", result: "" });
  async function copy() {
    const result = await navigator.clipboard.writeText(line).then(
      () => "Copied",
      () => "Not allowed",
    );
    setTried({ line, result });
  }
  return html`<div class="command">
    <code tabindex=${line.length > 100 ? 0 : undefined}>${line}</code>
    <button type="button" class="small quiet" onClick=${copy}>
      ${tried.line === line ? tried.result : "Copy"}
    </button>
  </div>`;
}
