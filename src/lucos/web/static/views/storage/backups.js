/** The backups of all VEs, their schedules and their targets. */

import {
  Action,
  Badge,
  Command,
  dateTime,
  html,
  luc,
  Note,
  Page,
  post,
  seesAll,
  useQuery,
} from "../../kit.js";
import { option } from "../../tools/forms.js";
import { Listing, rowActions } from "../../tools/listing.js";
import { Backups, OF_CLUSTER } from "../parts/backups.js";
import { link } from "../parts/cells.js";
import { Tabs } from "../parts/tabs.js";
import { KEEP_TEXT, scheduleFields, scheduleOf, scheduleOptions, scheduleText } from "./schedule.js";

/** @param {Tools.ViewProps} props */
export default function AllBackups({ query }) {
  const tabs = {
    Backups: html`<${Backups} target=${query.target} />`,
    Schedules: html`<${Schedules} />`,
    Targets: seesAll() && html`<${Targets} />`,
  };
  return html`<${Page} title="Backups"><${Tabs} tabs=${tabs} /><//>`;
}

function Schedules() {
  const schedules = useQuery("schedules");
  const targets = useQuery("targets").data;
  /** @type {Tools.Column<Luc.ScheduleRow>[]} */
  const columns = [
    {
      title: "VE",
      cell: ({ ve }) => (ve === OF_CLUSTER ? "(the cluster)" : link("ves", ve) || "none has the tag"),
    },
    { title: "Tag", cell: (row) => row.tag },
    { title: "Target", wide: true, cell: (row) => row.target || "all" },
    {
      title: "Schedule",
      cell: (row) =>
        html`${scheduleText(row.schedule)}${row.trouble && html`<${Note} tone="warn">${row.trouble}<//>`}`,
    },
    { title: "Last", wide: true, cell: (row) => row.last_s > 0 && dateTime(row.last_s) },
    {
      title: "Next",
      wide: true,
      cell: (row) => row.ve && (row.due_s * 1000 > Date.now() ? dateTime(row.due_s) : "now"),
    },
    { title: "", cell: (row) => row.tag && rowActions(scheduling(targets ?? [], row), unscheduling(row)) },
  ];
  return html`<div class="row">
      <${Action} disabled=${!targets} ...${scheduling(targets ?? [])} />
      <span class="muted">The schedule of a single VE is in the settings of its VMs.</span>
    </div>
    <${Listing}
      label="Schedules"
      query=${schedules}
      rowKey=${null}
      columns=${columns}
      empty="No schedule yet."
      command=${luc("backup", "schedule", "ls")}
    />`;
}

/** Tag and target identify a schedule, so an edit keeps both. @param {Luc.TargetRow[]} targets @param {Luc.ScheduleRow} [row] @returns {Tools.Action} */
const scheduling = (targets, row) => ({
  needs: "govern",
  label: row ? "Edit" : "Add a schedule",
  title: "Back up by tag",
  text: `All VEs with the tag are backed up, now and in future. ${KEEP_TEXT}`,
  fields: [
    { name: "tag", label: "Tag", required: true, value: row?.tag },
    ...scheduleFields(targets, row?.schedule),
  ].map((field) => ({ ...field, disabled: row && ["tag", "target"].includes(field.name) })),
  command: (values) => luc("backup", "schedule", "add", values.tag || "TAG", ...scheduleOptions(values)),
  run: (values, options) => post("addschedule", { tag: values.tag, schedule: scheduleOf(values) }, options),
});

/** @param {Luc.ScheduleRow} row @returns {Tools.Action} */
const unscheduling = ({ tag, schedule: { target } }) => ({
  needs: "govern",
  label: "Remove",
  title: `Remove ${target ? `the schedule to ${target}` : "all schedules"} of the tag ${tag}`,
  text: "This concerns all VEs with the tag. Their backups stay.",
  danger: true,
  command: () => luc("backup", "schedule", "rm", tag, ...option("--target", target ?? "")),
  run: (_, options) => post("removeschedule", { tag, target: target ?? "" }, options),
});

/** @type {Tools.Column<Luc.TargetRow>[]} */
const TARGET_COLUMNS = [
  { title: "Target", cell: (row) => html`${row.name} ${row.append_only && html`<${Badge}>append-only<//>`}` },
  { title: "Address", cell: (row) => row.address },
  {
    title: "Run by",
    wide: true,
    cell: (row) => link("hosts", row.runner) || html`<${Badge} tone="warn">no host<//>`,
  },
  { title: "Scrub cycle", wide: true, cell: (row) => (row.scrub_days ? `${row.scrub_days} days` : "off") },
  { title: "", cell: (row) => rowActions(keyShowing(row), removal(row)) },
];

function Targets() {
  return html`<div class="row"><${Action} ...${ADD_TARGET} /></div>
    <${Listing}
      label="Targets"
      query=${useQuery("targets")}
      columns=${TARGET_COLUMNS}
      empty="No target yet."
      command=${luc("backup", "target", "ls")}
    />`;
}

/** @param {string} key */
const keyNote = (key) =>
  key &&
  html`<${Note} tone="warn"
      >This is the target's key. Keep a copy away from these hosts: without it, nobody can read the
      backups.<//
    ><${Command} line=${key} />`;

const isS3 = (values) => values.address.startsWith("s3:");

/** @type {Tools.Action} */
const ADD_TARGET = {
  needs: "govern",
  label: "Add a target",
  fields: [
    {
      name: "name",
      label: "Name",
      required: true,
      pattern: "[a-z0-9][a-z0-9_\\-]{0,31}",
      hint: "Lower-case letters, digits, - and _",
    },
    {
      name: "address",
      label: "Address",
      required: true,
      hint: "A share that the hosts have mounted, such as /mnt/nas/luc, or s3://BUCKET/PREFIX?endpoint=URL&region=NAME",
    },
    { name: "id", label: "Access key ID", required: true, half: true, shown: isS3 },
    { name: "secret", label: "Secret access key", type: "password", required: true, half: true, shown: isS3 },
    {
      name: "key",
      label: "Key",
      type: "password",
      autocomplete: "new-password",
      hint: "Only for a target that has backups already.",
    },
    { name: "append_only", label: "Append-only: the cluster deletes nothing there", type: "checkbox" },
  ],
  command: ({ name, address, key, append_only }) =>
    luc(
      "backup",
      "target",
      "add",
      name || "NAME",
      address || "ADDRESS",
      key && "--key",
      append_only && "--append-only",
    ),
  run({ id, secret, ...values }, options) {
    const credentials = isS3(values) ? { AWS_ACCESS_KEY_ID: id, AWS_SECRET_ACCESS_KEY: secret } : null;
    return post("addtarget", { ...values, credentials }, options);
  },
  outcome: keyNote,
};

/** @param {Luc.TargetRow} row @returns {Tools.Action} */
const keyShowing = ({ name }) => ({
  needs: "govern",
  label: "Show key",
  title: `Show the key of ${name}`,
  command: () => luc("backup", "target", "key", name),
  run: () => post("showtargetkey", { target: name }, { repeatable: true }),
  outcome: ({ key }) => keyNote(key),
});

/** @param {Luc.TargetRow} row @returns {Tools.Action} */
const removal = ({ name }) => ({
  needs: "govern",
  label: "Remove",
  title: `Remove the target ${name}`,
  text: "Its backups stay, but the cluster forgets their key. Only your copy of the key opens them then.",
  danger: true,
  confirm: name,
  command: () => luc("backup", "target", "rm", name),
  run: (_, options) => post("removetarget", { name }, options),
});
