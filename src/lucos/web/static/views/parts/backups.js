import {
  Action,
  Badge,
  bytes,
  Card,
  Choice,
  href,
  may,
  dateTime,
  html,
  Loaded,
  luc,
  post,
  route,
  setQuery,
  State,
  Table,
  useQuery,
} from "../../kit.js";
import { Search } from "./window-table.js";

export const OF_CLUSTER = "+luc";

/** Without `ve`, the backups of all VEs. @param {{ve?: string, target?: string}} props */
export function Backups({ ve = "", target }) {
  const targets = useQuery("targets");
  /** @param {Luc.TargetRow[]} all */
  const content = (all) =>
    all.length
      ? html`<${OfTarget}
          ve=${ve}
          target=${(all.find((each) => each.name === target) ?? all[0]).name}
          names=${all.map((each) => each.name)}
        />`
      : html`<${Card} title="You have no backup target yet">
          <p>
            ${may("govern") ? html`<a href="#/backups?tab=targets">Add a folder or an S3 bucket.</a>` : "Ask an admin to add or grant one."}
          </p>
        <//>`;
  return html`<${Loaded} query=${targets}>${content}<//>`;
}

/** @param {{ve: string, target: string, names: string[]}} props */
function OfTarget({ ve, target, names }) {
  const found = useQuery("backups", { ve, target }, { everyMs: 60_000 });
  const backups = found.error?.status === 404 ? { data: [], warnings: [] } : found;
  const ves = useQuery("ves", ve ? null : { page_size: 10_000 }, { everyMs: 60_000 });
  const present = new Set(ves.data?.map((each) => each.name));
  const isDeleted = (row) => Boolean(ves.data) && !row.foreign && !present.has(row.name);
  const search = (!ve && route.value.query.search?.trim().toLowerCase()) || "";
  /** @param {Luc.BackupRow[]} rows */
  const listed = (rows) =>
    rows
      .filter((row) => row.name !== OF_CLUSTER && row.name.toLowerCase().includes(search))
      .sort((a, b) => (ve ? b.number - a.number : b.time_s - a.time_s));
  /** @type {import("../../kit.js").Column<Luc.BackupRow>[]} */
  const columns = [
    ...(ve
      ? []
      : [
          {
            title: "VE",
            cell: (row) => row.name && html`${row.name} ${isDeleted(row) && html`<${Badge}>deleted<//>`}`,
          },
        ]),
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
    { title: "", cell: (row) => row.name && rowActions(row.name, target, row.id, isDeleted(row)) },
  ];
  return html`<div class="row">
      ${!ve && html`<${Search} label="Search backups" query=${route.value.query} />`}
      ${
        ve &&
        html`<${Action}
          label="Back up now"
          title="Back up ${ve} to ${target}"
          text="Only what the target lacks is sent."
          fields=${[{ name: "note", label: "Note" }]}
          command=${({ note }) => luc("backup", "create", ve, "--target", target, note && "--note", note)}
          run=${({ note }, options) => post("runbackup", { ve, target, note }, options)}
        />`
      }
      ${names.length > 1 && html`<${Choice} label="Target" options=${names.map((name) => [name, name])} value=${target} onValue=${(target) => setQuery({ target })} />`}
    </div>
    <${Loaded} query=${backups}
      >${(rows) => html`<${Table} label="Backups" rows=${listed(rows)} rowKey=${(row) => row.id} columns=${columns} empty="${target} has no backup of ${ve || search || "a VE"}." />`}<//
    >`;
}

/** @type {(ve: string, target: string, backup: string, deleted: boolean) => unknown} */
function rowActions(ve, target, backup, deleted) {
  const which = [ve, "--backup", backup, "--target", target];
  async function verify(_, options) {
    const { damaged } = await post("verifybackups", { ve, target, backup }, options);
    return Object.entries(damaged).map(([vm, error]) => ({ vm, ok: false, error }));
  }
  const fields = [
    {
      name: "name",
      label: "Restore as",
      value: deleted ? ve : `${ve}-copy`,
      required: true,
      hint: `With another name than ${ve} it is a copy, without published ports, LANs and tags.`,
    },
    {
      name: "network",
      label: "Connect it to the network",
      type: "checkbox",
      value: deleted,
      hint: "It may then act as the original does, and send its mail.",
    },
  ];
  return html`<div class="row">
    ${may("govern") && html`<a class="button small" href=${href("backups", backup, { ve, target })}>Files</a>`}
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
      title="Restore a backup of ${ve}"
      text="This makes a new VE, and overwrites nothing."
      fields=${fields}
      command=${({ name, network }) => luc("backup", "restore", ...which, ...(name === ve ? [] : ["--as", name]), !network && "--no-network")}
      run=${({ name, network }, options) => post("restorebackup", { ve, target, backup, name: name === ve ? "" : name, network }, options)}
    />
    <${Action}
      small
      danger
      label="Delete"
      title="Delete a backup of ${ve}"
      text="This cannot be undone."
      confirm=${ve}
      command=${() => luc("backup", "rm", backup, "--target", target)}
      run=${(_, options) => post("prunebackups", { target, remove: [backup] }, options)}
    />
  </div>`;
}
