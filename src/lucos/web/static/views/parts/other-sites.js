/** The last known state of other autonomous sites. */

import {
  Card,
  count,
  duration,
  html,
  identity,
  otherSite,
  seesAll,
  shortNames,
  siteHref,
  State,
  Table,
  useQuery,
  useStore,
} from "../../kit.js";

const SHOWN_MAX = 8;

/** @param {Partial<Luc.SiteRow>} row */
export const stateOf = (row) =>
  row.age_s == null && !row.error ? "unknown" : row.hosts_up && !row.error ? "up" : "unreachable";

/** @param {Luc.SiteRow} row */
export const isTroubled = (row) => Boolean(row.error) || row.hosts_up < row.hosts;

/** Empty while the views show another site. */
export function useOtherSites() {
  const wanted = useStore(identity)?.sites && seesAll() && !otherSite;
  return useQuery("sitels", wanted ? { cached: true, others: true } : null, { everyMs: 15_000 }).data ?? [];
}

/** @param {Luc.SiteRow} row */
const summary = ({ age_s, hosts, hosts_up, vms }) =>
  age_s == null
    ? "never seen"
    : `${hosts_up} of ${count(hosts, "host")} up, ${count(vms, "VM")}, as of ${duration(age_s)} ago`;

/** @param {{rows: Luc.SiteRow[]}} props */
export function OtherSites({ rows }) {
  if (!rows.length) return null;
  const shown = [...rows.filter(isTroubled), ...rows.filter((row) => !isTroubled(row))].slice(0, SHOWN_MAX);
  const items = shown.map(
    (row) =>
      html`<li>
        <div class="row between">
          <strong><a href=${siteHref(row.registry)}>${row.name}</a></strong>
          <${State} state=${stateOf(row)} />
        </div>
        <small>${summary(row)}</small>
      </li>`,
  );
  return html`<${Card} title="Other sites">
    <ul class="feed" aria-label="Other sites">
      ${items}
    </ul>
    ${rows.length > SHOWN_MAX && html`<a href="#/sites">All sites</a>`}
  <//>`;
}

/** @type {import("../../kit.js").Column<Luc.SiteVmRow>[]} */
const VM_COLUMNS = [
  { title: "VM", cell: (vm) => shortNames(vm.id) },
  { title: "State", cell: (vm) => vm.state },
  { title: "Host", cell: (vm) => vm.node },
  { title: "Last seen", cell: (vm) => `${duration(vm.age_s)} ago` },
];

/** For a shown site that gives no overview. */
export function LastKnownVms() {
  const { data = [] } = useQuery("sitevms", { stopped: true }, { everyMs: 60_000 });
  const rows = data.filter((vm) => vm.id.startsWith(`${otherSite}/`));
  if (!rows.length) return null;
  return html`<${Card} title="Last known VMs">
    <${Table} label="Last known VMs" rows=${rows} columns=${VM_COLUMNS} />
  <//>`;
}
