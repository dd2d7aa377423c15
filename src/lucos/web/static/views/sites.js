import { secret } from "../core/session.js";
import {
  Action,
  Badge,
  byName,
  count,
  ErrorNote,
  homeSite,
  html,
  identity,
  logIn,
  overview,
  Page,
  seesAll,
  State,
  Table,
  Tags,
  useEffect,
  useQuery,
  useStore,
} from "../kit.js";
import { lastSeen, markOf, siteAddress, siteNames } from "./parts/other-sites.js";
import { ADD_SITE, tagging } from "./parts/site-forms.js";
import { Filter, Search } from "./parts/window-table.js";

/** @typedef {Partial<Luc.SiteRow> & {name: string, registry: string}} Row */

const STATES = ["up", "trouble", "unreachable", "unknown"];

/** @param {Row} row */
function stateOf({ registry, error, age_s, hosts = 0, hosts_up = 0 }) {
  const known = markOf(registry)?.state;
  if (age_s == null && !error) return known ?? (registry === homeSite() ? "up" : "unknown");
  if (error || !hosts_up) return "unreachable";
  return hosts_up < hosts || known === "trouble" ? "trouble" : "up";
}

/** @param {Row} row */
const nameCell = ({ name, registry, primary }) =>
  html`<div class="row">
    <a href=${siteAddress(registry)}>${name || "this site"}</a>${primary && html`<${Badge}>primary<//>`}
  </div>`;

/** @type {(title: string, field: "host_loss" | "uplink_loss" | "site_loss") => import("../kit.js").Column<Row>} */
const verdict = (title, field) => ({
  title,
  wide: true,
  cell({ [field]: found }) {
    const word = found?.survives == null ? "unknown" : found.survives ? "survives" : "fails";
    return found?.why
      ? html`<details>
          <summary>${word}</summary>
          <small>${found.why}</small>
        </details>`
      : word;
  },
});

/** @type {import("../kit.js").Column<Row>[]} */
const COLUMNS = [
  { title: "Site", cell: nameCell },
  { title: "State", cell: (row) => html`<span title=${row.error}><${State} state=${stateOf(row)} /></span>` },
  { title: "Last seen", wide: true, cell: (row) => row.registry !== homeSite() && lastSeen(row.age_s) },
  {
    title: "Hosts up",
    wide: true,
    numeric: true,
    cell: (row) => (row.hosts ? `${row.error ? "?" : row.hosts_up} of ${row.hosts}` : "?"),
  },
  { title: "VMs", wide: true, numeric: true, cell: (row) => (row.hosts_up ? row.vms : "?") },
  verdict("On host loss", "host_loss"),
  verdict("On uplink loss", "uplink_loss"),
  verdict("On site loss", "site_loss"),
  { title: "Tags", cell: (row) => html`<${Tags} tags=${row.tags} />` },
  {
    title: "",
    cell: (row) => row.registry && html`<${Action} small ...${tagging([row.registry], row.tags)} />`,
  },
];

/** Owners see only names and states. @param {import("../kit.js").ViewProps} props */
export default function Sites({ query }) {
  useStore(overview);
  const known = useStore(identity)?.sites ?? [];
  const { data, error } = useQuery("sitels", seesAll() ? { cached: true } : null);
  const hasNewSite = data?.some((row) => row.registry && !known.includes(row.registry));
  useEffect(() => void (hasNewSite && logIn(secret.value).catch(() => {})), [hasNewSite && data]);

  /** @type {Row[]} */
  const all = data ?? siteNames().map((name) => ({ name, registry: name }));
  const rows = all.filter((row) => matches(row, query)).sort(primaryFirst);
  const tags = [...new Set(all.flatMap((row) => row.tags ?? []))].sort();
  const cells = [...new Set(rows.map((row) => row.registry))];
  return html`<${Page}
    title="Sites"
    subtitle="Open a site for its storage, backups, images and events."
    actions=${html`<${Action} primary ...${ADD_SITE} />`}
  >
    ${
      all.length > 1 &&
      html`<div class="row">
        <${Search} label="Search sites" query=${query} />
        <${Filter} name="state" all="All states" options=${STATES.map((each) => [each])} query=${query} />
        <${Filter} name="tag" all="All tags" options=${tags.map((each) => [each])} query=${query} />
        <span class="total" role="status">${count(rows.length, "site")}</span>
        ${cells.length > 1 && html`<${Action} ...${tagging(cells)} label="Tag these" />`}
      </div>`
    }
    <${ErrorNote} error=${error} />
    <${Table}
      label="Sites"
      rows=${rows}
      rowKey=${(row) => `${row.registry}/${row.name}`}
      columns=${data ? COLUMNS : COLUMNS.slice(0, 2)}
      empty=${all.length ? "No site matches." : "Loading…"}
    />
  <//>`;
}

/** @type {(a: Row, b: Row) => number} */
const primaryFirst = (a, b) => Number(b.primary) - Number(a.primary) || byName(a.name, b.name);

/** @type {(row: Row, query: Record<string, string>) => unknown} */
const matches = (row, { search = "", state, tag }) =>
  row.name.toLowerCase().includes(search.trim().toLowerCase()) &&
  (!state || state === stateOf(row)) &&
  (!tag || row.tags?.includes(tag));
