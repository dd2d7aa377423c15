import {
  Badge,
  duration,
  ErrorNote,
  html,
  identity,
  otherSite,
  Page,
  seesAll,
  siteHref,
  State,
  Table,
  useQuery,
  useStore,
} from "../kit.js";
import { stateOf } from "./parts/other-sites.js";

/** @typedef {Partial<Luc.SiteRow> & {name: string, registry: string}} Row */

/** @param {Row} row */
function nameCell({ name, registry, primary }) {
  const target = registry === identity.value?.sites?.[0] ? "" : registry;
  return html`<div class="row">
    <a href=${siteHref(target)}>${name}</a>
    ${primary && html`<${Badge}>primary<//>`} ${target === otherSite && html`<${Badge} tone="busy">shown<//>`}
  </div>`;
}

/** @type {(title: string, field: "host_loss" | "uplink_loss" | "site_loss") => import("../kit.js").Column<Row>} */
const verdict = (title, field) => ({
  title,
  wide: true,
  cell: ({ [field]: found }) =>
    html`<div>${found?.survives == null ? "unknown" : found.survives ? "survives" : "fails"}</div>
      <small>${found?.why}</small>`,
});

/** @type {import("../kit.js").Column<Row>[]} */
const COLUMNS = [
  { title: "Site", cell: nameCell },
  { title: "State", cell: (row) => html`<span title=${row.error}><${State} state=${stateOf(row)} /></span>` },
  { title: "Last seen", cell: (row) => (row.age_s == null ? "never" : `${duration(row.age_s)} ago`) },
  { title: "Hosts up", numeric: true, cell: (row) => (row.hosts ? `${row.hosts_up} of ${row.hosts}` : "?") },
  { title: "VMs", numeric: true, cell: (row) => (row.hosts_up ? row.vms : "?") },
  verdict("Host loss", "host_loss"),
  verdict("Uplink loss", "uplink_loss"),
  verdict("Site loss", "site_loss"),
];

/** Owners see only the names. */
export default function Sites() {
  const names = useStore(identity)?.sites ?? [];
  const { data, error } = useQuery("sitels", seesAll() ? { cached: true } : null, { everyMs: 10_000 });
  return html`<${Page} title="Sites">
    <p>Choose a site to show it in all views.</p>
    <${ErrorNote} error=${error} />
    <${Table}
      label="Sites"
      rows=${data ?? [...names].sort().map((name) => ({ name, registry: name }))}
      columns=${data ? COLUMNS : COLUMNS.slice(0, 1)}
    />
  <//>`;
}
