/** Deleted VMs and disks. */

import {
  Card,
  count,
  duration,
  html,
  Loaded,
  luc,
  mib,
  post,
  shortNames,
  Table,
  useQuery,
} from "../../kit.js";
import { option } from "../../tools/forms.js";
import { Listing, rowActions } from "../../tools/listing.js";

/** @type {Tools.Column<Luc.DeletionRow>[]} */
const VM_COLUMNS = [
  { title: "VE", cell: (row) => row.ve },
  {
    title: "VMs",
    cell: ({ vms }) => (vms.length > 4 ? count(vms.length, "VM") : vms.map(shortNames).join(", ")),
  },
  { title: "Kept for", wide: true, cell: (row) => duration(row.expires_s) },
  {
    title: "",
    cell: (row) => (row.newer ? `First undo ${count(row.newer, "later command")}` : rowActions(undo(row))),
  },
];

/** @type {Tools.Column<Luc.DiskRow>[]} */
const DISK_COLUMNS = [
  { title: "Disk", cell: (disk) => shortNames(disk.name) },
  { title: "Size", numeric: true, wide: true, cell: (disk) => mib(disk.size_mib) },
  { title: "Why", cell: (disk) => disk.why },
  { title: "Data", wide: true, cell: (disk) => disk.safety },
  {
    title: "Kept for",
    wide: true,
    cell: (disk) => disk.kept_for || (disk.expires_s === null ? "no limit" : duration(disk.expires_s)),
  },
  { title: "", cell: (disk) => rowActions(recovery(disk), discarding(disk)) },
];

export function Trash() {
  const vms = useQuery("deletions", {}, { everyMs: 10_000 });
  const disks = useQuery("disks", { set_aside: true }, { everyMs: 10_000 });
  return html`<${Card} title="Deleted VMs">
      <${Loaded} query=${vms}
        >${(rows) => html`<${Table} label="Deleted VMs" rows=${rows} columns=${VM_COLUMNS} />`}<//
      >
      <p class="muted">
        The trash is emptied earlier if space runs low. Older VMs may have <a href="#/backups">a backup</a>.
      </p>
    <//>
    <${Listing}
      title="Disks in the trash"
      query=${disks}
      rowKey=${(disk) => disk.id}
      columns=${DISK_COLUMNS}
      command=${luc("trash", "ls")}
    />`;
}

/** @param {Luc.DeletionRow} row @returns {Tools.Action} */
const undo = ({ ve }) => ({
  label: "Restore",
  title: `Undo the last deletion in ${ve}`,
  text: "The VMs return with their disks and checkpoints. Those that ran boot again.",
  command: () => luc("trash", "restore", "ve", ve),
  run: (_, options) => post("undo", { ve }, options),
});

/** @param {Luc.DiskRow} row @returns {Tools.Action} */
const recovery = ({ id, name }) => ({
  label: "Restore",
  title: `Restore the disk ${shortNames(name)}`,
  fields: [
    {
      name: "disk",
      label: "As the data disk",
      value: `${name.replace(".", "-").slice(0, 11)}-restored`, // a disk's name has up to 20 letters
      hint: `If you name none, it becomes ${shortNames(name)} again, and a present disk of that name goes to the trash. Stop its VM first.`,
    },
  ],
  command: ({ disk }) => luc("trash", "restore", "disk", id, ...option("--as", disk)),
  run: ({ disk }, options) => post("recover", { id, disk: disk || null }, options),
});

/** @param {Luc.DiskRow} row @returns {Tools.Action} */
const discarding = ({ id, name }) => ({
  label: "Delete",
  title: `Permanently delete ${shortNames(name)} from the trash`,
  text: "This cannot be undone.",
  danger: true,
  confirm: shortNames(name),
  command: () => luc("trash", "rm", id),
  run: (_, options) => post("discard", { id }, options),
});
