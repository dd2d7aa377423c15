// The rows of a query, and the command that lists them.

import { Action, Card, Command, Loaded, Table, html } from "../kit.js";

/** @param {{name: string}} row */
const byName = (row) => row.name;

/**
 * @template Row
 * @param {{title?: string, label?: string, actions?: unknown, query: {data?: Row[]}, rows?: Row[], command: string}} props
 * The other properties are those of `Table`.
 */
export function Listing({ title, label = title, actions, query, rows = query.data, command, ...table }) {
  const content = html`<div class="stack">
    <${Loaded} query=${query}
      >${() => html`<${Table} label=${label} rows=${rows} rowKey=${byName} ...${table} />`}<//
    >
    <${Command} line=${command} />
  </div>`;
  return title ? html`<${Card} title=${title} actions=${actions}>${content}<//>` : content;
}

/** The buttons of a row. @param {(Tools.Action | false)[]} actions */
export const rowActions = (...actions) =>
  html`<div class="row">
    ${actions.map((action) => action && html`<${Action} key=${action.label} small ...${action} />`)}
  </div>`;
