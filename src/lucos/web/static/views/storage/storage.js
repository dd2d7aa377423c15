/** Free space, all disks, and the trash. */

import { bytes, Card, html, Loaded, Meter, Note, Page, seesAll, Table, useQuery } from "../../kit.js";
import { link } from "../parts/cells.js";
import { Disks } from "../parts/disks.js";
import { Tabs } from "../parts/tabs.js";
import { Pools } from "./pools.js";
import { Trash } from "./trash.js";

/** @type {Tools.Column<Luc.DriveRow>[]} */
const COLUMNS = [
  { title: "Host", cell: (row) => link("hosts", row.node) },
  { title: "Folder", wide: true, cell: (row) => row.folder },
  { title: "Holds", wide: true, cell: (row) => row.folder && (row.guests ? "VM disks" : "agent state") },
  {
    title: "Used",
    cell: (row) =>
      row.error ||
      html`<${Meter} label="Used" used=${row.size_bytes - row.free_bytes} total=${row.size_bytes} />`,
  },
  { title: "Free", numeric: true, cell: (row) => row.folder && bytes(row.free_bytes) },
  { title: "Size", numeric: true, wide: true, cell: (row) => row.folder && bytes(row.size_bytes) },
];

export default function Storage() {
  const tabs = {
    Capacity: seesAll() && html`<${Capacity} />`,
    Pools: seesAll() && html`<${Pools} />`,
    Disks: html`<${Disks} />`,
    Trash: html`<${Trash} />`,
  };
  return html`<${Page} title="Storage"><${Tabs} tabs=${tabs} /><//>`;
}

function Capacity() {
  const capacity = useQuery("capacity", {}, { everyMs: 30_000 });
  /** @param {Luc.StorageCapacity} found */
  const content = ({ drives, store_free_bytes, store_error }) =>
    html`<${Card} title="Image store">
        ${store_error ? html`<${Note} tone="warn">Its free space is unknown: ${store_error}<//>` : html`<strong>${store_free_bytes === null ? "It reports no limit" : `${bytes(store_free_bytes)} free`}</strong>`}
        <p class="muted">
          It holds images, checkpoints and the disks of stopped VMs. The figure allows for redundant copies.
        </p>
      <//>
      <${Card} title="Drives of the hosts"><${Table} label="Drives" rows=${drives} columns=${COLUMNS} /><//>`;
  return html`<${Loaded} query=${capacity}>${content}<//>`;
}
