import {
  Action,
  Card,
  count,
  Facts,
  go,
  href,
  html,
  Loaded,
  luc,
  may,
  Page,
  post,
  route,
  State,
  Tags,
  useQuery,
} from "../kit.js";
import { Backups } from "./parts/backups.js";
import { factRows } from "./parts/cells.js";
import { Checkpoints } from "./parts/checkpoints.js";
import { Disks } from "./parts/disks.js";
import { EventTable } from "./parts/event-table.js";
import { Migrate } from "./parts/migrate.js";
import { PowerActions, TagAction } from "./parts/power.js";
import { Rules } from "./parts/rules.js";
import { Tabs } from "./parts/tabs.js";
import { VmTable } from "./parts/vm-table.js";
import { cloning, renaming } from "./settings/identity.js";

const CRUMB = ["VEs", "#/ves"];

/** @param {import("../kit.js").ViewProps} props */
export default function Ve({ name, query }) {
  const info = useQuery("info", { name });
  if (info.data && !["ve", "vjob"].includes(info.data.kind))
    return html`<${Page} title="There is no VE ${name}" crumb=${CRUMB} />`;
  const ve = info.data?.kind === "ve" && /** @type {Luc.VeRow} */ (info.data.row);
  /** @param {Luc.Info} data */
  const tabs = (data) => ({
    VMs: html`<${VmTable} within=${{ ve: name }} query=${query} />
      ${factRows(data).some(([, value]) => value) && html`<${Card}><${Facts} rows=${factRows(data)} /><//>`}`,
    Rules: html`<${Rules} rules=${data.constraints} />`,
    Disks: ve && html`<${Disks} vms=${data.vms.map((vm) => vm.id)} />`,
    Checkpoints: ve && html`<${Checkpoints} ve=${name} />`,
    Backups: ve && html`<${Backups} ve=${name} target=${query.target} />`,
    Events: html`<${EventTable} query=${query} about=${(event) => event.subject.split(".")[0] === name} />`,
  });
  const subtitle =
    ve &&
    html`<${State} state=${ve.state} />
      <span>· ${ve.running} of ${count(ve.vms, "VM")} up${ve.owner && ` · owned by ${ve.owner}`}</span>
      <span><${Tags} tags=${ve.tags} /></span>`;
  return html`<${Page}
    title=${name}
    crumb=${CRUMB}
    subtitle=${subtitle}
    actions=${ve && may("operate") && html`<${Actions} ve=${ve} vms=${info.data?.vms} />`}
  >
    <${Loaded} query=${info}>${(data) => html`<${Tabs} tabs=${tabs(data)} />`}<//>
  <//>`;
}

/** @param {{ve: Luc.VeRow, vms: Luc.VmRow[]}} props */
function Actions({ ve: { name, state, running }, vms }) {
  return html`<a class="button" href=${href("editor", name)}>Edit</a>
    <${Migrate} name=${name} />
    <${PowerActions}
      targets=${[name]}
      states=${[state, ...vms.map((vm) => vm.state)]}
      onDeleted=${() => route.value.name === name && go("#/ves")}
    >
      <${Action} ...${renaming(name)} />
      <${Action} ...${cloning(name)} />
      <${TagAction} ves=${[name]} />
      ${
        running > 0 &&
        html`<${Action}
          label="Suspend"
          title="Suspend ${name}"
          text="The memory of its VMs is saved, and their hosts are free until you resume it."
          command=${() => luc("suspend", name)}
          run=${(_, options) => post("suspend", { ve: name }, options)}
        />`
      }
    <//>`;
}
