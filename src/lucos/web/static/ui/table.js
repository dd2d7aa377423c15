import { number } from "../core/format.js";
import { html, useState } from "../core/preact.js";
import { Empty } from "./notes.js";

const ROWS_AT_ONCE = 200;

/**
 * A `wide` column is hidden on phones. `sort` and `width` are for tables that the host sorts.
 * @template Row
 * @typedef {{title: string, cell: (row: Row) => unknown, numeric?: boolean, wide?: boolean, sort?: string, width?: string}} Column
 */

/** @param {Column<any>} column */
export const columnClass = ({ numeric, wide, title }) =>
  [numeric && "numeric", wide && "wide", !title && "row-actions"].filter(Boolean).join(" ");

/**
 * @template Row
 * @param {{label: string, rows: Row[], columns: Column<Row>[], rowKey?: (row: Row) => unknown, empty?: unknown}} props
 */
export function Table({ label, rows, columns, rowKey, empty = "None." }) {
  const [shown, setShown] = useState(ROWS_AT_ONCE);
  if (!rows.length) return html`<${Empty}>${empty}<//>`;
  const heads = columns.map(
    (column) =>
      html`<th class=${columnClass(column)}>
        ${column.title || html`<span class="sr-only">Actions</span>`}
      </th>`,
  );
  /** @param {Row} row */
  const cells = (row) =>
    columns.map((column) => html`<td class=${columnClass(column)}>${column.cell(row)}</td>`);
  return html`<div class="table" tabindex="0">
    <table aria-label=${label}>
      <thead>
        <tr>
          ${heads}
        </tr>
      </thead>
      <tbody>
        ${rows.slice(0, shown).map(
          (row) =>
            html`<tr key=${rowKey?.(row)}>
              ${cells(row)}
            </tr>`,
        )}
      </tbody>
    </table>
    ${rows.length > shown && html`<button class="quiet" onClick=${() => setShown(shown + ROWS_AT_ONCE)}>Show more (${number(rows.length - shown)} left)</button>`}
  </div>`;
}
