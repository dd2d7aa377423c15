/** How VMs and hosts look wherever they are listed. */

import {
  Badge,
  Command,
  href,
  html,
  Meter,
  mib,
  number,
  seesAll,
  shortNames,
  siteHref,
  splitSite,
  Tags,
} from "../../kit.js";
import { LastState } from "./other-sites.js";

/** `SITE/NAME` opens in that site. @param {string} view @param {string} fullName */
export function link(view, fullName) {
  const [site, name] = splitSite(fullName);
  const address = site ? siteHref(site, href(view, name)) : href(view, name);
  return name && html`<a href=${address} title=${fullName}>${view === "vms" ? shortNames(name) : name}</a>`;
}

/** @param {string} name */
export const hostLink = (name) => (seesAll() ? link("hosts", name) : splitSite(name)[1]);

/** @param {Luc.VmRow} vm */
export const vmTroubles = (vm) => [vm.trouble, vm.no_heartbeat, vm.at_risk, vm.backup].filter(Boolean);

/** @param {Luc.VmRow} vm */
export function vmState(vm) {
  const troubles = vmTroubles(vm).join("\n");
  return html`<span class="states" title=${troubles}>
    <${LastState} name=${vm.id} state=${vm.migrating_to ? "moving" : vm.state} />
    ${vm.doing && !vm.migrating_to && html`<${Badge} tone="busy">${vm.doing}<//>`}
    ${Boolean(vm.pending?.length) && html`<${Badge} tone="busy">pending<//>`}
    ${troubles && html`<${Badge} tone="warn">${vm.trouble || vm.no_heartbeat ? "trouble" : "degraded"}<//>`}
  </span>`;
}

/** @param {Luc.VmRow} vm */
export const vmPlace = (vm) =>
  vm.node && html`${hostLink(vm.node)}${vm.migrating_to && ` → ${vm.migrating_to}`}`;

/** @param {Luc.NodeRow} host */
export const witnessLabel = (host) => host.witness && html` <small>witness</small>`;

/** @param {Luc.NodeRow} host */
export function hostState(host) {
  if (host.status !== "alive") return host.status;
  if (host.draining) return host.vms ? "draining" : "drained";
  return host.violation || host.conditions.length ? "trouble" : "alive";
}

/** @param {Luc.NodeRow | Luc.Totals} load */
export const cpuMeter = (load) =>
  html`<${Meter} label="CPU" used=${load.cpu_demand_pct} total=${load.cpu_capacity_pct} />`;

/** @param {Luc.NodeRow | Luc.Totals} load */
export const memoryMeter = (load) =>
  html`<${Meter} label="Memory" used=${load.memory_used_mib} total=${load.memory_capacity_mib} />`;

/** @param {Luc.NodeRow} host */
export const isAsleep = (host) => ["asleep", "waking"].includes(host.status);

const SOURCES = { bmc: "BMC", rapl: "RAPL (CPU and memory only)", model: "model (not measured)" };

/** @param {string[]} sources */
export const sourcesText = (sources) =>
  Object.entries(SOURCES)
    .flatMap(([source, label]) => (sources.includes(source) ? label : []))
    .join(", ");

/** @param {number} value */
export const watts = (value) => `${number(Math.round(value))} W`;

/** @param {{figures: string[][]}} props */
export const Figures = ({ figures }) =>
  html`<div class="figures">
    ${figures.map(([label, value, detail, address]) => html`<a class="card" href=${address}><span class="muted">${label}</span><strong>${value}</strong><small>${detail}</small></a>`)}
  </div>`;

const FACT_LABELS = {
  luc: "LUC OS",
  pid: "Agent's process",
  rss_mib: "Agent's memory in MiB",
  kind: "Driver",
  accel: "Accelerator",
  accel_reason: "Why",
  qemu: "QEMU",
  lans: "LANs",
  lost_with_its_host: "Lost if its host dies",
  other_vms: "Other VMs",
};

/** @param {string[]} lines */
const logins = (lines) =>
  html`${lines.map((line) => html`<${Command} line=${line} />`)}
    <small
      >${[lines[0].startsWith("luc ") && "Away from the hosts, run luc login first.", lines[0].includes(" USER@") && "USER is the image's default account."].filter(Boolean).join(" ")}</small
    >`;

/** The `facts` of `info`, as rows for `Facts`. @param {Luc.Info} info */
export function factRows(info) {
  const shown = (value) =>
    Array.isArray(value) ? value.join("\n") : typeof value === "boolean" ? (value ? "yes" : "no") : value;
  return Object.entries(info.facts).map(([name, value]) => [
    FACT_LABELS[name.replaceAll(" ", "_")] ?? name[0].toUpperCase() + name.slice(1).replaceAll("_", " "),
    name.endsWith("log in") ? logins([value].flat().map(String)) : shown(value),
  ]);
}

/** @type {import("../../kit.js").Column<Luc.VmRow>[]} */
export const VM_COLUMNS = [
  { title: "Name", sort: "id", cell: (vm) => link("vms", vm.id) },
  { title: "State", sort: "state", cell: vmState },
  { title: "Host", sort: "node", wide: true, width: "10%", cell: vmPlace },
  {
    title: "Load",
    sort: "cpu_demand_pct",
    wide: true,
    width: "11%",
    cell: (vm) =>
      html`<${Meter} label="CPU" used=${vm.cpu_demand_pct} total=${vm.node ? vm.cpu * 100 : 0} />`,
  },
  { title: "CPUs", sort: "cpu", wide: true, numeric: true, width: "6%", cell: (vm) => vm.cpu },
  {
    title: "Memory",
    sort: "memory_mib",
    wide: true,
    numeric: true,
    width: "8%",
    cell: (vm) => mib(vm.memory_mib),
  },
  { title: "Address", sort: "address", wide: true, width: "13%", cell: (vm) => vm.address },
  { title: "Owner", sort: "owner", wide: true, width: "7%", cell: (vm) => vm.owner },
  { title: "Tags", wide: true, width: "11%", cell: (vm) => html`<${Tags} tags=${vm.tags} />` },
];
