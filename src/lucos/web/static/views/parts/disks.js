/** The disks of some VMs, and the data disks that they could get. */

import { Action, Card, html, Loaded, luc, mib, post, shortNames, Table, useQuery } from "../../kit.js";
import { link } from "./cells.js";

const SIZE = { name: "size", label: "Size in GiB", type: "number", min: 1, required: true };

/** Without `vms`, the disks of all VMs. @param {{vms?: string[]}} props */
export function Disks({ vms }) {
  const disks = useQuery("disks", { volumes: true }, { everyMs: 10_000 });
  /** @type {import("../../kit.js").Column<Luc.DiskRow>[]} */
  const columns = [
    { title: "Disk", cell: (disk) => shortNames(disk.name) },
    { title: "VM", wide: true, cell: (disk) => link("vms", disk.vm) },
    { title: "Size", numeric: true, cell: (disk) => mib(disk.size_mib || disk.size_gib * 1024) },
    { title: "Newest data", cell: (disk) => (disk.why ? `in the trash: ${disk.why}` : disk.safety) },
    {
      title: "",
      cell: (disk) =>
        disk.kind === "data" &&
        !disk.why &&
        html`<div class="row">${disk.vm ? attachedActions(disk) : freeActions(disk.name, vms)}</div>`,
    },
  ];
  const table = (label, rows) =>
    html`<${Table}
      label=${label}
      rows=${rows}
      rowKey=${(disk) => disk.id || disk.name}
      columns=${columns}
    />`;
  const create = html`<${Action}
    label="New disk"
    text="A data disk takes space only for what is written to it. Attach it to a VM afterwards."
    fields=${[
      { name: "disk", label: "Name", required: true },
      { ...SIZE, value: 10 },
    ]}
    command=${({ disk, size }) => luc("disk", "create", disk || "NAME", "--size", size)}
    run=${({ disk, size }, options) => post("createdisk", { disk, size_gib: Number(size) }, options)}
  />`;
  /** @param {Luc.DiskRow[]} all */
  const content = (all) =>
    html`${table(
        "Disks",
        all.filter((disk) => vms?.includes(disk.vm || disk.name) ?? (disk.vm || disk.kind === "vm")),
      )}
      <${Card} title="Unattached data disks" actions=${create}
        >${table(
          "Free disks",
          all.filter((disk) => disk.kind === "data" && !disk.vm && !disk.why),
        )}<//
      >`;
  return html`<${Loaded} query=${disks}>${content}<//>`;
}

/** @param {Luc.DiskRow} row */
function attachedActions({ name: disk, size_gib }) {
  return html`<${Action}
      small
      label="Enlarge"
      title="Enlarge ${disk}"
      text="A disk cannot shrink again."
      fields=${[{ ...SIZE, value: size_gib }]}
      command=${({ size }) => luc("disk", "resize", disk, size)}
      run=${({ size }, options) => post("resizedisk", { disk, size_gib: Number(size) }, options)}
    />
    <${Action}
      small
      label="Save a version"
      title="Save a version of ${disk}"
      text="luc disk restore goes back to it."
      command=${() => luc("disk", "snapshot", disk)}
      run=${(_, options) => post("snapshotdisk", { disk }, options)}
    />
    <${Action}
      small
      danger
      label="Detach"
      title="Detach ${disk}"
      text="Unmount it in the guest first. Its data stays."
      command=${() => luc("disk", "detach", disk)}
      run=${(_, options) => post("detachdisk", { disk }, options)}
    />`;
}

/** @type {(disk: string, vms?: string[]) => unknown} */
function freeActions(disk, vms) {
  return html`<${Action}
      small
      label="Attach"
      title="Attach ${disk}"
      fields=${[{ name: "vm", label: "To VM", options: vms, required: true }]}
      command=${({ vm }) => luc("disk", "attach", disk, vm || "VM")}
      run=${({ vm }, options) => post("attachdisk", { disk, vm }, options)}
    />
    <${Action}
      small
      danger
      label="Delete"
      title="Delete the disk ${disk}"
      confirm=${disk}
      text="It is deleted with its versions. It stays in the trash for a day."
      command=${() => luc("disk", "rm", disk)}
      run=${(_, options) => post("deletedisk", { disk }, options)}
    />`;
}
