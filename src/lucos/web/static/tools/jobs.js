// The queue of batch jobs, and those that have ended.

import { Action, Note, Page, State, duration, html, luc, may, post, useQuery } from "../kit.js";
import { saveFile } from "./forms.js";
import { Listing, rowActions } from "./listing.js";

const PIECE_BYTES = 2 * 2 ** 20;
const EXAMPLE =
  '[ve]\nname = "night"\nimage = "debian"\n\n[[vm]]\nname = "worker"\n\n[job]\nrun = "uname -a"\n';

/** A name may be used again. This is one job. @param {Luc.VjobRow} job */
const idOf = (job) => `${job.name}@${job.number}`;

/** @type {Tools.Column<Luc.VjobRow>[]} */
const COLUMNS = [
  {
    title: "Job",
    cell: ({ name, why }) =>
      html`<strong>${name}</strong>
        <div class="muted prose">${why}</div>`,
  },
  { title: "State", cell: ({ state }) => html`<${State} state=${state} />` },
  { title: "User", cell: (job) => job.user, wide: true },
  { title: "VMs", cell: (job) => job.vms, numeric: true, wide: true },
  { title: "Priority", cell: (job) => job.priority, numeric: true, wide: true },
  { title: "Waited", cell: (job) => duration(job.waited_s), numeric: true, wide: true },
  { title: "Ran", cell: (job) => duration(job.ran_s), numeric: true, wide: true },
  { title: "", cell: (job) => may("operate") && actionsOf(job) },
];

export default function Jobs() {
  const queue = useQuery("queue", {}, { everyMs: 2000 });
  const history = useQuery("history", queue.data ? {} : null);
  const waiting = queue.data
    ?.filter((job) => !job.ended)
    .sort((a, b) => b.priority - a.priority || a.number - b.number);
  const ended = history.data?.filter((job) => job.ended).sort((a, b) => b.number - a.number);
  const table = { columns: COLUMNS, rowKey: idOf };
  return html`<${Page}
    title="Jobs"
    subtitle="VEs that wait for capacity, run a command, and exit"
    actions=${queue.data && html`<${Action} primary ...${SUBMISSION} />`}
  >
    ${
      queue.error?.kind === "Refused"
        ? html`<${Note}
            ><p>${queue.error.message}</p>
            <p>${queue.error.hint}</p><//
          >`
        : html`<${Listing}
            title="Queue"
            query=${queue}
            rows=${waiting}
            empty="No job runs or waits."
            command=${luc("job", "ls")}
            ...${table}
          />`
    }
    ${queue.data && html`<${Listing} title="History" query=${history} rows=${ended} empty="No job has ended." command=${luc("job", "history")} ...${table} />`}
  <//>`;
}

/** @param {Luc.VjobRow} job */
function actionsOf(job) {
  if (!job.ended) return rowActions(prioritizing(job), cancellation(job));
  return rowActions(download(job, "log"), download(job, "results"), deletion(job));
}

/** @type {Tools.Action} */
const SUBMISSION = {
  label: "Submit job",
  title: "Submit a job",
  needs: "operate",
  text: "A job with input files needs the command.",
  fields: [{ name: "text", label: "job.luc", type: "textarea", rows: 12, value: EXAMPLE, required: true }],
  command: () => luc("job", "submit", "job.luc"),
  run: ({ text }, options) => post("submit", { files: [{ file: { name: "job.luc", text } }] }, options),
};

/** @param {Luc.VjobRow} job @returns {Tools.Action} */
const prioritizing = ({ name, priority }) => ({
  label: "Set priority",
  title: `Set the priority of ${name}`,
  fields: [
    {
      name: "to",
      label: "Priority",
      hint: "The greater goes first",
      type: "number",
      min: -1000,
      max: 1000,
      required: true,
      value: String(priority),
    },
  ],
  command: ({ to }) => luc("job", "priority", name, to),
  run: ({ to }, options) => post("prioritize", { name, priority: Number(to) }, options),
});

/** @param {Luc.VjobRow} job @returns {Tools.Action} */
const cancellation = ({ name }) => ({
  label: "Cancel job",
  title: `Cancel job ${name}`,
  text: "Its VMs stop, and their disks are deleted.",
  danger: true,
  command: () => luc("job", "cancel", name),
  run: (_, options) => post("cancel", { name }, options),
});

/** @param {Luc.VjobRow} job @returns {Tools.Action} */
const deletion = (job) => ({
  label: "Delete",
  title: `Delete job ${job.name}`,
  text: "Its output and results are deleted with it.",
  danger: true,
  command: () => luc("job", "rm", idOf(job)),
  run: (_, options) => post("purge", { name: idOf(job) }, options),
});

/** @param {Luc.VjobRow} job @param {"log" | "results"} part @returns {Tools.Action | false} */
function download(job, part) {
  const vms = Object.keys(job.exits).filter((vm) => job.exits[vm][part]);
  if (!vms.length) return false;
  return {
    label: `Save ${part}`,
    title: `Save the ${part} of ${job.name}`,
    fields: [{ name: "vm", label: "VM", options: vms, value: vms[0] }],
    command: () => (part === "log" ? luc("job", "log", idOf(job)) : luc("job", "results", idOf(job))),
    run: async ({ vm }) =>
      saveFile(`${vm}.${part === "log" ? "log" : "tar"}`, await fetchPieces(job.exits[vm][part])),
  };
}

/** @param {string} file */
async function fetchPieces(file) {
  const pieces = [];
  for (let offset = 0; ; offset += PIECE_BYTES) {
    const data = atob(await post("download", { file, offset }));
    pieces.push(new Blob([Uint8Array.from(data, (character) => character.charCodeAt(0))]));
    if (data.length < PIECE_BYTES) return pieces;
  }
}
