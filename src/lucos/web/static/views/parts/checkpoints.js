import { Action, dateTime, html, Loaded, luc, post, Table, useQuery } from "../../kit.js";

/** @type {import("../../kit.js").Column<Luc.CheckpointRow>[]} */
const COLUMNS = [
  { title: "Number", wide: true, cell: (row) => row.number },
  { title: "Time", cell: (row) => html`<time>${dateTime(row.time_s)}</time>` },
  { title: "Has", wide: true, cell: (row) => (row.memory ? "disks and memory" : "disks") },
  { title: "Note", cell: (row) => row.note },
  { title: "", cell: rowActions },
];

/** @param {{ve: string}} props */
export function Checkpoints({ ve }) {
  const checkpoints = useQuery("checkpoints", { ve });
  return html`<div class="row">
      <${Action}
        label="Take a checkpoint"
        text="The disks of all VMs of ${ve} are saved as they are at one instant."
        fields=${[
          { name: "note", label: "Note" },
          { name: "memory", label: "Keep the memory too", type: "checkbox" },
        ]}
        command=${({ note, memory }) => luc("checkpoint", "create", ve, note && "--note", note, memory && "--memory")}
        run=${(values, options) => post("checkpoint", { target: ve, ...values }, options)}
      />
      <${Undo} ve=${ve} />
    </div>
    <${Loaded} query=${checkpoints}
      >${(rows) => html`<${Table} label="Checkpoints" rows=${rows.toReversed()} rowKey=${(row) => row.number} columns=${COLUMNS} empty="No checkpoint yet." />`}<//
    >`;
}

/** @param {Luc.CheckpointRow} row */
function rowActions({ ve, number: checkpoint, time_s }) {
  return html`<div class="row">
    <${Action}
      small
      danger
      label="Restore"
      title="Restore ${ve} to checkpoint ${checkpoint}"
      confirm=${ve}
      text="All VMs of ${ve} stop, and start as they were at ${dateTime(time_s)}. Undo takes that back for a day, unless space runs low."
      command=${() => luc("checkpoint", "restore", ve, "--checkpoint", checkpoint)}
      run=${(_, options) => post("restore", { ve, checkpoint }, options)}
    />
    <${Action}
      small
      danger
      label="Remove"
      title="Remove checkpoint ${checkpoint} of ${ve}"
      confirm=${ve}
      text="This cannot be undone."
      command=${() => luc("checkpoint", "rm", ve, checkpoint)}
      run=${(_, options) => post("forget", { ve, checkpoint }, options)}
    />
  </div>`;
}

/** @param {{ve: string}} props */
function Undo({ ve }) {
  return html`<${Action}
    label="Undo"
    title="Undo the last deletion or restore"
    confirm=${ve}
    text="This works for a day, unless space runs low. VMs that ran then boot again. After a restore, what they wrote since goes to the trash."
    command=${() => luc("trash", "restore", "ve", ve)}
    run=${(_, options) => post("undo", { ve }, options)}
  />`;
}
