/** A table of any length. The host sorts and filters it, and only the rows in sight are fetched and drawn. */

import {
  columnClass,
  Empty,
  html,
  Loaded,
  setQuery,
  useEffect,
  useLayoutEffect,
  useQuery,
  useRef,
  useState,
} from "../../kit.js";

const ROW_PX = 40;
const BLOCK_ROWS = 40;
const MARGIN_ROWS = 8;
const SETTLE_MS = 60;

/**
 * `value`, once it has stopped changing. Dragging the scroll bar must not use up the limit of requests.
 * @type {<T>(value: T) => T}
 */
function useSettled(value) {
  const [settled, setSettled] = useState(value);
  useLayoutEffect(() => {
    const timer = setTimeout(() => setSettled(value), SETTLE_MS);
    return () => clearTimeout(timer);
  }, [JSON.stringify(value)]);
  return settled;
}

/**
 * @param {"vmwindow" | "hostwindow"} op
 * @param {Record<string, unknown>} filter
 * @param {Record<string, string>} query of the address, which holds the order
 */
export function useWindow(op, filter, { sort, descending }) {
  const scroller = useRef(/** @type {HTMLElement | null} */ (null));
  const [first, setFirst] = useState(0);
  const drawn = Math.min(300, Math.ceil(innerHeight / ROW_PX) + 2 * MARGIN_ROWS);
  const offset = Math.max(0, Math.floor(first / BLOCK_ROWS) - 1) * BLOCK_ROWS;
  const args = useSettled({ ...filter, sort, descending, offset, count: drawn + 3 * BLOCK_ROWS });
  useLayoutEffect(() => {
    scroller.current?.scrollTo(0, 0);
    setFirst(0);
  }, [JSON.stringify(filter), sort, descending]);
  const onScroll = () =>
    setFirst(Math.max(0, Math.floor((scroller.current?.scrollTop ?? 0) / ROW_PX) - MARGIN_ROWS));
  return {
    query: useQuery(op, args, { everyMs: 1000, keep: true }),
    scroller,
    first,
    drawn,
    onScroll,
    sort,
    descending,
  };
}

/** @typedef {import("../../kit.js").Column<any> & {head?: unknown}} Column */

/** @param {{label: string, view: ReturnType<typeof useWindow>, columns: Column[], rowKey: (row: any) => string, empty: unknown}} props */
export function WindowTable({ label, view, columns, rowKey, empty }) {
  const sort = view.sort ?? columns.find((column) => column.sort)?.sort;
  const heads = columns.map((column) => head(column, column.sort === sort, Boolean(view.descending)));

  /** @param {Luc.VmRows | Luc.HostRows} data */
  function table({ total, offset, rows }) {
    const start = Math.min(total, Math.max(view.first, offset));
    const shown = rows.slice(start - offset, Math.max(0, view.first + view.drawn - offset));
    const lines = shown.map(
      (row, index) =>
        html`<tr key=${rowKey(row)} aria-rowindex=${start + index + 2} style=${{ height: `${ROW_PX}px` }}>
          ${columns.map((column) => html`<td class=${columnClass(column)}>${column.cell(row)}</td>`)}
        </tr>`,
    );
    return html`<div class="table window" tabindex="0" ref=${view.scroller} onScroll=${view.onScroll}>
      <table aria-label=${label} aria-rowcount=${total + 1}>
        <thead>
          <tr aria-rowindex="1">
            ${heads}
          </tr>
        </thead>
        <tbody>
          ${gap(start)}${lines}${gap(total - start - shown.length)}
        </tbody>
      </table>
      ${!total && html`<${Empty}>${empty}<//>`}
    </div>`;
  }
  return html`<${Loaded} query=${view.query}>${table}<//>`;
}

/** @param {number} rows */
const gap = (rows) =>
  rows > 0 &&
  html`<tr aria-hidden="true" style=${{ height: `${rows * ROW_PX}px` }}>
    <td></td>
  </tr>`;

/** @type {(column: Column, sorted: boolean, descending: boolean) => unknown} */
function head(column, sorted, descending) {
  const { title, sort = "", width } = column;
  const choose = () => setQuery({ sort, descending: sorted && !descending ? "true" : "" });
  const order = descending ? "descending" : "ascending";
  return html`<th class=${columnClass(column)} style=${{ width }} aria-sort=${sorted ? order : undefined}>
    ${column.head ?? (sort ? html`<button class="quiet" onClick=${choose}>${title}</button>` : title)}
  </th>`;
}

/** @param {{label: string, query: Record<string, string>}} props */
export function Search({ label, query }) {
  const input = useRef(/** @type {HTMLElement | null} */ (null));
  useEffect(() => void (query.find && input.current?.focus()), []);
  return html`<input
    ref=${input}
    type="search"
    class="search"
    maxlength="200"
    aria-label=${label}
    placeholder=${label}
    value=${query.search ?? ""}
    onInput=${(event) => setQuery({ search: event.currentTarget.value, find: "" })}
  />`;
}

/** @param {{name: string, all: string, options: string[][], query: Record<string, string>}} props */
export function Filter({ name, all, options, query }) {
  const value = query[name] ?? "";
  const texts = new Map([["", all]]);
  for (const [each, text = each] of options) texts.set(each, text);
  if (!texts.has(value)) texts.set(value, value);
  return (
    texts.size > 1 &&
    html`<select
      aria-label="Filter by ${name}"
      value=${value}
      onInput=${(event) => setQuery({ [name]: event.currentTarget.value })}
    >
      ${[...texts].map(([each, text]) => html`<option key=${each} value=${each}>${text}</option>`)}
    </select>`
  );
}
