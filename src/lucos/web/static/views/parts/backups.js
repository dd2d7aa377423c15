import {
  Action,
  bytes,
  Card,
  Choice,
  Command,
  dateTime,
  html,
  Loaded,
  luc,
  post,
  setQuery,
  State,
  Table,
  useQuery,
} from "../../kit.js";

/** @param {{ve: string, target?: string}} props */
export function Backups({ ve, target }) {
  const targets = useQuery("targets");
  /** @param {Luc.TargetRow[]} all */
  const content = (all) =>
    all.length
      ? html`<${OfTarget} ve=${ve} target=${target ?? all[0].name} names=${all.map((each) => each.name)} />`
      : html`<${Card} title="The cluster has no backup target yet">
          <p>Add a folder or an S3 bucket, and keep the key that this prints.</p>
          <${Command} line="luc backup target add NAME ADDRESS" />
        <//>`;
  return html`<${Loaded} query=${targets}>${content}<//>`;
}

/** @param {{ve: string, target: string, names: string[]}} props */
function OfTarget({ ve, target, names }) {
  const backups = useQuery("backups", { ve, target }, { everyMs: 60_000 });
  /** @type {import("../../kit.js").Column<Luc.BackupRow>[]} */
  const columns = [
    {
      title: "Time",
      cell: (row) =>
        html`<time>${dateTime(row.time_s)}</time> ${row.damaged && html`<${State} state="damaged" />`}`,
    },
    { title: "Data", numeric: true, wide: true, cell: (row) => bytes(row.data_bytes) },
    { title: "Sent", numeric: true, wide: true, cell: (row) => bytes(row.sent_bytes) },
    {
      title: "Note",
      cell: (row) =>
        [row.note, row.foreign && "of another cluster", row.earlier && "of an earlier VE of this name"]
          .filter(Boolean)
          .join("; "),
    },
    { title: "", cell: (row) => rowActions(ve, target, row.id) },
  ];
  return html`<div class="row">
      <${Action}
        label="Back up now"
        title="Back up ${ve} to ${target}"
        text="Only what the target lacks is sent."
        fields=${[{ name: "note", label: "Note" }]}
        command=${({ note }) => luc("backup", "create", ve, "--target", target, note && "--note", note)}
        run=${({ note }, options) => post("runbackup", { ve, target, note }, options)}
      />
      ${names.length > 1 && html`<${Choice} label="Target" options=${names.map((name) => [name, name])} value=${target} onValue=${(target) => setQuery({ target })} />`}
    </div>
    <${Loaded} query=${backups}
      >${(rows) => html`<${Table} label="Backups" rows=${rows.toSorted((a, b) => b.number - a.number)} rowKey=${(row) => row.id} columns=${columns} empty="${target} has no backup of ${ve}." />`}<//
    >`;
}

/** @type {(ve: string, target: string, backup: string) => unknown} */
function rowActions(ve, target, backup) {
  const which = [ve, "--backup", backup, "--target", target];
  async function verify(_, options) {
    const { damaged } = await post("verifybackups", { ve, target, backup }, options);
    return Object.entries(damaged).map(([vm, error]) => ({ vm, ok: false, error }));
  }
  const fields = [
    { name: "name", label: "Name of the copy", value: `${ve}-copy`, required: true },
    {
      name: "network",
      label: "Connect it to the network",
      type: "checkbox",
      hint: "The copy may then act as the original does, and send its mail.",
    },
  ];
  return html`<div class="row">
    <${Action}
      small
      label="Verify"
      title="Verify a backup of ${ve}"
      text="Every byte is read back and checked."
      command=${() => luc("backup", "verify", ...which)}
      run=${verify}
    />
    <${Action}
      small
      label="Restore"
      title="Restore a copy of ${ve}"
      text="This makes a new environment, and overwrites nothing."
      fields=${fields}
      command=${({ name, network }) => luc("backup", "restore", ...which, "--as", name, !network && "--no-network")}
      run=${(values, options) => post("restorebackup", { ve, target, backup, ...values }, options)}
    />
  </div>`;
}
