import { html, Loaded, may, Page, State, Table, Tags, useQuery } from "../kit.js";
import { link } from "./parts/cells.js";
import { Search } from "./parts/window-table.js";

/** @type {import("../kit.js").Column<Luc.VeRow>[]} */
const COLUMNS = [
  { title: "Name", cell: (ve) => link("ves", ve.name) },
  { title: "State", cell: (ve) => html`<${State} state=${ve.state} />` },
  { title: "VMs running", cell: (ve) => `${ve.running} of ${ve.vms}` },
  {
    title: "Hosts",
    wide: true,
    cell: ({ nodes }) => (nodes.length > 4 ? `${nodes.length} hosts` : nodes.join(", ")),
  },
  { title: "Owner", wide: true, cell: (ve) => ve.owner },
  { title: "Tags", wide: true, cell: (ve) => html`<${Tags} tags=${ve.tags} />` },
];

/** @param {import("../kit.js").ViewProps} props */
export default function Ves({ query }) {
  const ves = useQuery("ves", { page_size: 10_000 });
  const search = query.search?.trim().toLowerCase() ?? "";
  /** @param {Luc.VeRow} ve */
  const matches = (ve) => [ve.name, ve.owner, ...ve.tags].some((text) => text.toLowerCase().includes(search));
  return html`<${Page}
    title="VEs"
    subtitle="A virtual environment (VE) is a group of VMs with their network, disks and rules."
    actions=${may("operate") && html`<a class="button" href="#/storage?tab=trash">Restore a deleted one</a><a class="button" href="#/editor">New from a file</a>`}
  >
    <div class="row"><${Search} label="Search VEs" query=${query} /></div>
    <${Loaded} query=${ves}
      >${(all) => html`<${Table} label="VEs" rows=${all.filter(matches)} rowKey=${(ve) => ve.name} columns=${COLUMNS} empty=${search ? "No VE matches." : "No VE yet."} />`}<//
    >
  <//>`;
}
