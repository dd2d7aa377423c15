/** VMs with search, filters and actions on many. */

import {
  allSites,
  ApiError,
  count,
  ErrorNote,
  get,
  homeSite,
  html,
  may,
  number,
  overview,
  shortNames,
  useState,
  useStore,
} from "../../kit.js";
import { VM_COLUMNS } from "./cells.js";
import { SiteFilter, withSites } from "./other-sites.js";
import { PowerActions, TagAction } from "./power.js";
import { Filter, Search, useWindow, WindowTable } from "./window-table.js";

/** These leave space for the site and the age. */
const NARROW_COLUMNS = VM_COLUMNS.filter(({ title }) => !["Load", "CPUs", "Memory"].includes(title));
const SELECTED_MAX = 500;
const TOO_MANY = {
  message: `At most ${SELECTED_MAX} VMs can be selected.`,
  hint: "Narrow the search, or use a command such as luc stop --tag TAG.",
};

/** @param {{query: Record<string, string>, within?: {ve?: string, node?: string}}} props */
export function VmTable({ query, within }) {
  const { search, state, tag, site } = query;
  const filter = { search, state, tags: tag, site, ...(within ?? { all_sites: allSites() }) };
  const columns =
    within || !allSites() || site === homeSite() ? VM_COLUMNS : withSites(NARROW_COLUMNS, (vm) => vm.id);
  const view = useWindow("vmwindow", filter, query);
  const { selected, column, clear, error } = useSelection(filter, view.query.data?.total ?? 0);
  const none =
    within || !may("operate") ? "No VM is here." : html`No VM yet. <a href="#/new">Start the first one.</a>`;
  return html`<div class="row">
      <${Search} label="Search VMs" query=${query} />
      ${!within && html`<${Filters} query=${query} />`}
      <span class="total" role="status">${view.query.data && count(view.query.data.total, "VM")}</span>
    </div>
    <${ErrorNote} error=${error} />
    <${WindowTable}
      label="VMs"
      view=${view}
      rowKey=${(vm) => vm.id}
      columns=${may("operate") ? [column, ...columns] : columns}
      empty=${search || state || tag || site ? "No VM matches." : none}
    />
    ${
      selected.size > 0 &&
      html`<div class="row selection" role="group" aria-label="Selected VMs">
        <strong>${selected.size} selected</strong>
        <${PowerActions} targets=${[...selected.keys()]} onDeleted=${clear}
          ><${TagAction} ves=${[...new Set(selected.values())]}
        /><//>
        <button class="quiet" onClick=${clear}>Clear</button>
      </div>`
    }`;
}

/** @param {{query: Record<string, string>}} props */
function Filters({ query }) {
  const { states = {}, tags = {} } = useStore(overview).data ?? {};
  const counted = (amounts) =>
    Object.entries(amounts)
      .map(([name, amount]) => [name, `${name} (${number(amount)})`])
      .sort();
  return html`<${Filter} name="state" all="All states" options=${counted(states)} query=${query} />
    <${Filter} name="tag" all="All tags" options=${counted(tags)} query=${query} />
    <${SiteFilter} query=${query} />`;
}

/**
 * The selected VMs, each with its VE. Another filter hides the selection, so no action hits what is out of sight.
 * @param {Record<string, unknown>} filter
 * @param {number} total
 */
function useSelection(filter, total) {
  const key = JSON.stringify(filter);
  const nothing = {
    key,
    selected: /** @type {Map<string, string>} */ (new Map()),
    error: /** @type {unknown} */ (null),
  };
  const [state, setState] = useState(nothing);
  const { selected, error } = state.key === key ? state : nothing;
  const clear = () => setState(nothing);

  /** @param {Luc.VmRow} vm */
  function toggle(vm) {
    const next = new Map(selected);
    if (!next.delete(vm.id)) next.set(vm.id, vm.ve);
    setState({ ...nothing, selected: next });
  }

  async function selectAll() {
    try {
      const all = await get("vmwindow", { ...filter, count: SELECTED_MAX });
      if (all.total > SELECTED_MAX) throw new ApiError(TOO_MANY);
      setState({ ...nothing, selected: new Map(all.rows.map((vm) => [vm.id, vm.ve])) });
    } catch (error) {
      setState({ ...nothing, error });
    }
  }

  const column = {
    title: "Selected",
    width: "36px",
    head: html`<input
      type="checkbox"
      aria-label="Select all that match"
      checked=${selected.size > 0}
      indeterminate=${selected.size > 0 && selected.size < total}
      onChange=${selected.size ? clear : selectAll}
    />`,
    cell: (vm) =>
      html`<input
        type="checkbox"
        aria-label="Select ${shortNames(vm.id)}"
        checked=${selected.has(vm.id)}
        onChange=${() => toggle(vm)}
      />`,
  };
  return { selected, column, clear, error };
}
