import {
  Action,
  Badge,
  Card,
  count,
  Facts,
  go,
  href,
  html,
  Loaded,
  luc,
  may,
  mib,
  Note,
  number,
  Page,
  post,
  readable,
  route,
  shortNames,
  Tags,
  useQuery,
} from "../kit.js";
import { hostResourceRows } from "../tools/host-resources.js";
import { Backups } from "./parts/backups.js";
import { Checkpoints } from "./parts/checkpoints.js";
import { Addresses } from "./parts/addresses.js";
import { factRows, link, vmPlace, vmState, vmTroubles } from "./parts/cells.js";
import { Disks } from "./parts/disks.js";
import { EventTable } from "./parts/event-table.js";
import { Migrate } from "./parts/migrate.js";
import { Moves } from "./parts/moves.js";
import { LoadPlots } from "./parts/plots.js";
import { PowerActions, UP } from "./parts/power.js";
import { Rules } from "./parts/rules.js";
import { Tabs } from "./parts/tabs.js";
import { cloning, renaming, templating } from "./settings/identity.js";
import { Drops, Pending } from "./settings/notices.js";
import { Settings } from "./settings/settings.js";

/** @param {import("../kit.js").ViewProps} props */
export default function Vm({ name, query }) {
  const info = useQuery("info", { name }, { everyMs: 3000 });
  if (info.data && info.data.kind !== "vm")
    return html`<${Page} title="There is no VM ${name}" crumb=${["VMs", "#/vms"]} />`;
  const vm = /** @type {Luc.VmRow | undefined} */ (info.data?.row);
  /** @param {Luc.Info} data */
  const tabs = (data) => ({
    Summary: html`<div class="columns">
        <${Card}><${Facts} rows=${[...(vm ? ownRows(vm, data.spec) : []), ...factRows(data)]} /><//>
        <${Moves} about=${(move) => move.vm === data.name} />
      </div>
      ${data.spec && html`<${Addresses} spec=${data.spec} />`}
      <${LoadPlots} of=${{ vm: data.name }} span=${query.span} />`,
    Settings: vm && html`<${Settings} vm=${vm} />`,
    Disks: html`<${Disks} vms=${[data.name]} />`,
    Checkpoints:
      vm &&
      html`<p class="muted">
          A checkpoint holds the disks of all VMs of the VE ${vm.ve}. They are restored together.
        </p>
        <${Checkpoints} ve=${vm.ve} />`,
    Backups: vm && html`<${Backups} ve=${vm.ve} target=${query.target} />`,
    Rules: html`<${Rules} rules=${data.constraints} />`,
    Events: html`<${EventTable} query=${query} about=${(event) => event.subject === data.name} />`,
  });
  return html`<${Page}
    title=${shortNames(name)}
    crumb=${["VMs", "#/vms"]}
    subtitle=${vm && html`${vmState(vm)}${info.data?.spec?.protected && html`<${Badge}>protected<//>`}<${Tags} tags=${vm.tags} />`}
    actions=${vm && may("operate") && html`<${Actions} vm=${vm} drives=${info.data?.spec?.cdroms ?? []} />`}
  >
    ${vm && vmTroubles(vm).map((text) => html`<${Note} tone="warn">${readable(text)}<//>`)}
    ${vm && html`<${Pending} vm=${vm} /><${Drops} info=${info.data} />`}
    <${Loaded} query=${info}>${(data) => html`<${Tabs} tabs=${tabs(data)} />`}<//>
  <//>`;
}

/** @param {Luc.VmRow} vm @param {Luc.Info["spec"]} spec */
const ownRows = (vm, spec) => [
  ["VE", link("ves", vm.ve)],
  ["Host", vmPlace(vm)],
  ["Size", `${count(vm.cpu, "CPU")}, ${mib(vm.memory_mib)}`],
  ["CPU", vm.node && `wants ${number(vm.cpu_demand_pct)}% of a core, gets ${number(vm.cpu_used_pct)}%`],
  ...hostResourceRows(spec?.devices ?? [], spec?.hardware ?? {}),
  ["Image", vm.image],
  ["Address", vm.address],
  ["Owner", vm.owner],
];

/** @param {{vm: Luc.VmRow, drives: string[]}} props */
function Actions({ vm, drives }) {
  return html`${
      UP.includes(vm.state) &&
      html`<a class="button primary" href=${href("console", vm.id)}>Console</a>
        <a class="button" href=${href("screen", vm.id)}>Graphical console</a>`
    }
    <${Migrate} name=${vm.id} node=${UP.includes(vm.state) ? vm.node : ""} />
    <${PowerActions}
      targets=${[vm.id]}
      states=${[vm.state]}
      onDeleted=${() => route.value.name === vm.id && go("#/vms")}
    >
      <a class="button" href=${href("editor", vm.ve)}>Edit the VE file</a>
      ${[renaming, cloning, templating].map((action) => html`<${Action} ...${action(vm.id)} />`)}
      ${drives.map((image, index) => html`<${ChangeCd} vm=${vm.id} drive=${index + 1} inserted=${image} />`)}
    <//>`;
}

/** @param {{vm: string, drive: number, inserted: string}} props */
function ChangeCd({ vm, drive, inserted }) {
  return html`<${Action}
    label="Change CD ${drive}"
    fields=${[{ name: "image", label: "Image", value: inserted, hint: "If you name none, the CD is ejected." }]}
    command=${({ image }) => luc("cdrom", image ? "insert" : "eject", vm, image, "--drive", drive)}
    run=${({ image }, options) => post("cdrom", { vm, image, drive }, options)}
  />`;
}
