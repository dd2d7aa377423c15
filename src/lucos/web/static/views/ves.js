import {
  ago,
  allSites,
  byName,
  ErrorNote,
  homeSite,
  html,
  Loaded,
  may,
  overview,
  Page,
  splitSite,
  Table,
  Tags,
  useQuery,
  useStore,
} from "../kit.js";
import { link } from "./parts/cells.js";
import { isSelected, LastState, SiteFilter, withSites } from "./parts/other-sites.js";
import { Search } from "./parts/window-table.js";

/** @type {import("../kit.js").Column<Luc.VeRow>[]} */
const COLUMNS = [
  { title: "Name", cell: (ve) => link("ves", ve.name) },
  { title: "State", cell: (ve) => html`<${LastState} name=${ve.name} state=${ve.state} />` },
  { title: "VMs running", cell: (ve) => `${ve.running} of ${ve.vms}` },
  {
    title: "Hosts",
    wide: true,
    cell: ({ nodes }) => (nodes.length > 4 ? `${nodes.length} hosts` : nodes.join(", ")),
  },
  { title: "Last backup", wide: true, cell: (ve) => ve.backup_s > 0 && ago(ve.backup_s) },
  { title: "Owner", wide: true, cell: (ve) => ve.owner },
  { title: "Tags", wide: true, cell: (ve) => html`<${Tags} tags=${ve.tags} />` },
];

/** @param {import("../kit.js").ViewProps} props */
export default function Ves({ query }) {
  const ves = useQuery("ves", { page_size: 10_000 });
  const others = useQuery("siteves", allSites() ? { cached: true } : null);
  const elsewhere = others.data?.toSorted((a, b) => byName(a.name, b.name)) ?? [];
  useStore(overview);
  const search = query.search?.trim().toLowerCase() ?? "";
  /** @param {Luc.VeRow | Luc.SiteVeRow} ve */
  const matches = (ve) =>
    isSelected(splitSite(ve.name)[0] || homeSite(), query.site) &&
    [ve.name, ve.owner, ...ve.tags].some((text) => text.toLowerCase().includes(search));
  return html`<${Page}
    title="VEs"
    subtitle="A virtual environment (VE) is a group of VMs with their network, disks and rules."
    actions=${may("operate") && html`<a class="button" href="#/storage?tab=trash">Restore a deleted one</a><a class="button" href="#/editor">New from a file</a>`}
  >
    <div class="row">
      <${Search} label="Search VEs" query=${query} /><${SiteFilter} autonomous query=${query} />
    </div>
    <${ErrorNote} error=${others.error} />
    <${Loaded} query=${ves}
      >${(own) => html`<${Table} label="VEs" rows=${[...own, ...elsewhere].filter(matches)} rowKey=${(ve) => ve.name} columns=${withSites(COLUMNS, (ve) => ve.name)} empty=${search || query.site ? "No VE matches." : "No VE yet."} />`}<//
    >
  <//>`;
}
