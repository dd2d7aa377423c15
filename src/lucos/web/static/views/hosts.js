import { Action, allSites, Command, count, duration, html, luc, Page, post, State } from "../kit.js";
import { cpuMeter, hostState, link, memoryMeter, witnessLabel } from "./parts/cells.js";
import { SiteFilter, withSites } from "./parts/other-sites.js";
import { Filter, Search, useWindow, WindowTable } from "./parts/window-table.js";

const STATES = [
  "alive",
  "trouble",
  "draining",
  "asleep",
  "waking",
  "wake-failed",
  "silent",
  "suspect",
  "unreachable",
  "dead",
  "left",
];

/** @type {import("../kit.js").Column<Luc.NodeRow>[]} */
const COLUMNS = [
  { title: "Name", sort: "name", cell: (host) => html`${link("hosts", host.name)}${witnessLabel(host)}` },
  {
    title: "State",
    sort: "status",
    width: "125px",
    cell: (host) => html`<${State} state=${hostState(host)} />`,
  },
  { title: "Site", sort: "site", wide: true, width: "10%", cell: (host) => host.site },
  { title: "VMs", sort: "vms", wide: true, numeric: true, width: "70px", cell: (host) => host.vms },
  { title: "CPU", sort: "cpu", cell: cpuMeter },
  { title: "Memory", sort: "memory", wide: true, cell: memoryMeter },
  { title: "Trouble", wide: true, width: "22%", cell: (host) => host.violation || host.conditions[0]?.text },
];

/** @type {Tools.Action} */
const INVITE = {
  needs: "govern",
  label: "Invite a host",
  text: "You get a command to type on new hosts. Whoever has that command can join the cluster.",
  command: () => luc("cluster", "invite"),
  run: (_, options) => post("invite", {}, options),
  outcome: ({ address, token, valid_s, site }) =>
    html`<p>Install LUC OS on each new host. Within ${duration(valid_s)}, type there as root:</p>
      <${Command} line=${luc("join", address, token, ...(site ? ["--site", site] : []))} />`,
};

/** @param {import("../kit.js").ViewProps} props */
export default function Hosts({ query }) {
  const { search, state, site } = query;
  const view = useWindow("hostwindow", { search, state, site, all_sites: allSites() }, query);
  return html`<${Page} title="Hosts" actions=${html`<${Action} primary ...${INVITE} />`}>
    <div class="row">
      <${Search} label="Search hosts" query=${query} />
      <${Filter} name="state" all="All states" options=${STATES.map((each) => [each])} query=${query} />
      <${SiteFilter} query=${query} />
      <span class="total" role="status">${view.query.data && count(view.query.data.total, "host")}</span>
    </div>
    <${WindowTable}
      label="Hosts"
      view=${view}
      columns=${withSites(COLUMNS, (host) => host.name)}
      rowKey=${(host) => host.name}
      empty="No host matches."
    />
  <//>`;
}
