// What each owner may have, and the hours that its VMs have run.

import { Action, Field, Meter, Page, get, html, luc, may, mib, post, setQuery, useQuery } from "../../kit.js";
import { option, saveFile, words } from "../forms.js";
import { Listing, rowActions } from "../listing.js";

const NO_LIMIT = -1;
const LIMITS = { cpus: "CPUs", memory_mib: "Memory in MiB", disk_gib: "Disk in GiB" };
const FIRST_QUOTA = {
  cpus: 4,
  memory_mib: 8192,
  disk_gib: 100,
  lans: [],
  pools: [],
  pool_gib: {},
  ports: [],
  uplink: false,
  backups: 0,
  backup_targets: [],
};
const METERS = [
  meterColumn("CPUs", "cpus", String),
  meterColumn("Memory", "memory_mib", mib),
  meterColumn("Disk", "disk_gib", (gib) => mib(gib * 1024)),
];

/** @type {Tools.Column<Luc.QuotaRow>[]} */
const QUOTA_COLUMNS = [
  { title: "Owner", cell: ({ owner }) => html`<strong>${owner}</strong>` },
  ...METERS,
  {
    title: "Pools",
    cell: ({ pools, pool_gib, used_pool_gib }) =>
      pools
        .map((it) => (Object.hasOwn(pool_gib, it) ? `${it} ${used_pool_gib[it]} of ${pool_gib[it]} GiB` : it))
        .join(", "),
    wide: true,
  },
  {
    title: "Network",
    cell: ({ uplink, ports, lans }) => [uplink ? "uplink" : "no uplink", ...ports, ...lans].join(", "),
    wide: true,
  },
  {
    title: "Backups",
    cell: ({ backups, backup_targets }) =>
      backups ? `${backups} on ${backup_targets.join(", ") || "each target"}` : "none",
    wide: true,
  },
  { title: "", cell: (quota) => may("govern") && rowActions(change(quota), removal(quota)) },
];

/** @type {Tools.Column<Luc.ShareRow & {owner: string}>[]} */
const SHARE_COLUMNS = [
  { title: "Owner", cell: (share) => share.owner },
  { title: "Site", cell: (share) => share.site },
  ...METERS,
];

/** @type {Tools.Column<Luc.UsageRow>[]} */
const USAGE_COLUMNS = [
  { title: "Month", cell: (row) => row.month },
  { title: "Owner", cell: (row) => row.owner },
  { title: "VE", cell: (row) => row.ve },
  { title: "VM hours", cell: (row) => row.vm_hours.toFixed(2), numeric: true, wide: true },
  { title: "CPU hours", cell: (row) => row.cpu_hours.toFixed(2), numeric: true },
  { title: "Memory GiB hours", cell: (row) => row.memory_gib_hours.toFixed(2), numeric: true, wide: true },
];

/** @param {Tools.ViewProps} props */
export default function Quotas({ query: { month = "", for: owner = "" } }) {
  const quotas = useQuery("quotas", {}, { everyMs: 30_000 });
  const usage = useQuery("usage", { month }, { everyMs: 60_000 });
  const tools = html`<div class="row filter-row">
    <${Field}
      label="Month"
      type="month"
      placeholder="YYYY-MM"
      value=${month}
      onValue=${(month) => setQuery({ month })}
    />
    <${Action} ...${download(month)} />
  </div>`;
  const shares = quotas.data?.flatMap(({ owner, shares }) => (shares ?? []).map((it) => ({ owner, ...it })));
  const add = quotas.data && html`<${Action} primary ...${addition(owner, quotas.data)} />`;
  return html`<${Page} title="Quotas" subtitle="What each owner may have" actions=${add}>
    <${Listing}
      label="Quotas"
      query=${quotas}
      columns=${QUOTA_COLUMNS}
      empty="There is no quota."
      command=${luc("quota", "ls")}
    />
    ${!!shares?.length && html`<${Listing} title="Shares of sites" query=${quotas} rows=${shares} columns=${SHARE_COLUMNS} command=${luc("quota", "ls")} />`}
    <${Listing}
      title="Hours used"
      actions=${tools}
      query=${usage}
      columns=${USAGE_COLUMNS}
      empty="No hours are on record."
      command=${luc("usage", ...option("--month", month))}
    />
  <//>`;
}

/** @param {string} title @param {keyof typeof LIMITS} resource @param {(amount: number) => string} text */
function meterColumn(title, resource, text) {
  /** @param {Luc.QuotaRow | Luc.ShareRow} quota */
  function cell(quota) {
    const [used, limit] = [quota[`used_${resource}`], quota[resource]];
    if (used === null) return limit === null ? "unknown" : `unknown, of ${text(limit)}`;
    if (limit === null) return `${text(used)}, no limit`;
    return html`<${Meter}
      label=${title}
      used=${used}
      total=${limit}
      text=${`${text(used)} of ${text(limit)}`}
    />`;
  }
  return { title, cell };
}

/** @param {Pick<Luc.QuotaRow, keyof typeof FIRST_QUOTA>} quota */
const fieldsOf = (quota) => [
  ...Object.entries(LIMITS).map(([name, label]) => ({
    name,
    label,
    type: "number",
    min: 0,
    placeholder: "no limit",
    value: quota[name] ?? "",
  })),
  {
    name: "ports",
    label: "Ports to publish",
    hint: "Such as 8000-8099",
    placeholder: "none",
    value: quota.ports.join(", "),
  },
  { name: "lans", label: "LANs to join", placeholder: "none", value: quota.lans.join(", ") },
  {
    name: "pools",
    label: "Storage pools",
    hint: "Such as bulk, or fast=100 for at most 100 GiB",
    placeholder: "only default",
    value: quota.pools
      .map((it) => (Object.hasOwn(quota.pool_gib, it) ? `${it}=${quota.pool_gib[it]}` : it))
      .join(", "),
  },
  { name: "backups", label: "Backups on each target", type: "number", min: 0, value: quota.backups },
  {
    name: "backup_targets",
    label: "Backup targets",
    placeholder: "all",
    value: quota.backup_targets.join(", "),
  },
  {
    name: "uplink",
    label: "Its VMs may reach the networks that hosts reach",
    type: "checkbox",
    value: quota.uplink,
  },
];

/** @param {Record<string, any>} values */
function requestOf(values) {
  const limits = Object.keys(LIMITS).map((name) => [
    name,
    values[name] === "" ? NO_LIMIT : Number(values[name]),
  ]);
  const pools = words(values.pools).map((it) => it.split("="));
  return {
    ...values,
    ...Object.fromEntries(limits),
    ports: words(values.ports),
    lans: words(values.lans),
    pools: pools.map(([name]) => name),
    pool_gib: Object.fromEntries(pools.filter((it) => it.length > 1).map(([name, gib]) => [name, +gib])),
    backups: Number(values.backups),
    backup_targets: words(values.backup_targets),
  };
}

/** @param {Record<string, any>} values */
function commandOf(values) {
  const { owner, ports, lans, uplink, inherit, backups, backup_targets, ...limits } = requestOf(values);
  /** @type {(name: string, all: string[]) => string[]} */
  const exactly = (name, all) => (all.length ? option(name, ...all) : [`${name}=`]);
  return luc(
    "quota",
    "set",
    owner || "OWNER",
    ...Object.keys(LIMITS).map((name) => `--${name.replace("_", "-")}=${limits[name]}`),
    ...exactly("--port", ports),
    ...exactly("--lan", lans),
    ...exactly("--pool", words(values.pools)),
    `--backups=${backups}`,
    ...exactly("--backup-target", backup_targets),
    uplink ? "--uplink" : "--no-uplink",
    inherit && "--inherit",
  );
}

/** @param {string} owner @param {Luc.QuotaRow[]} known @returns {Tools.Action} */
const addition = (owner, known) => ({
  label: "Add quota",
  title: "Give an owner a quota",
  needs: "govern",
  fields: [
    { name: "owner", label: "Owner", hint: "A user, group:NAME or token:NAME", required: true, value: owner },
    ...fieldsOf(FIRST_QUOTA),
    { name: "inherit", label: "It gets all that bears its name already", type: "checkbox" },
  ],
  command: commandOf,
  run: async (values, options) => {
    if (known.some((quota) => quota.owner === values.owner))
      throw new Error(`${values.owner} has a quota: change that one`);
    return post("setquota", requestOf(values), options);
  },
});

/** @param {Luc.QuotaRow} quota @returns {Tools.Action} */
const change = ({ owner, ...quota }) => ({
  label: "Change",
  title: `Change the quota of ${owner}`,
  fields: fieldsOf(quota),
  command: (values) => commandOf({ ...values, owner }),
  run: (values, options) => post("setquota", requestOf({ ...values, owner }), options),
});

/** @param {Luc.QuotaRow} quota @returns {Tools.Action} */
const removal = ({ owner }) => ({
  label: "Remove",
  title: `Remove the quota of ${owner}`,
  text: "This locks the owner out. Its VEs, disks and images stay.",
  danger: true,
  confirm: owner,
  command: () => luc("quota", "rm", owner),
  run: (_, options) => post("removequota", { owner }, options),
});

/** @param {string} month @returns {Tools.Action} */
const download = (month) => ({
  label: "Save CSV",
  title: `Save the hours of ${month || "all months"}`,
  needs: "look",
  command: () => luc("usage", ...option("--month", month), "--csv"),
  run: async (_, options) =>
    saveFile(`usage-${month || "all"}.csv`, [await get("usagecsv", { month }, options)]),
});
