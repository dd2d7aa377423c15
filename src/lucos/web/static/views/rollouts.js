import { duration, html, Loaded, may, Page, Table, useQuery } from "../kit.js";
import { link } from "./parts/cells.js";
import { Progress, rolloutState } from "./parts/rollout-progress.js";

/** @type {import("../kit.js").Column<Luc.RolloutRow>[]} */
const COLUMNS = [
  { title: "VE", cell: (row) => link("rollouts", row.name) },
  { title: "State", cell: rolloutState },
  { title: "Sites", wide: true, cell: (row) => row.selector },
  { title: "Progress", cell: (row) => html`<${Progress} counts=${row.counts} />` },
  { title: "Revision", wide: true, cell: (row) => row.revision },
  { title: "Started", wide: true, cell: (row) => `${duration(row.age_s)} ago by ${row.by}` },
];

export default function Rollouts() {
  const rollouts = useQuery("rollouts");
  return html`<${Page}
    title="Rollouts"
    subtitle="A rollout runs one VE file in many sites, and changes them in waves."
    actions=${may("govern") && html`<a class="button primary" href="#/editor?rollout=true">New rollout</a>`}
  >
    <${Loaded} query=${rollouts}
      >${(rows) => html`<${Table} label="Rollouts" rows=${rows} rowKey=${(row) => row.name} columns=${COLUMNS} empty="No rollout yet." />`}<//
    >
  <//>`;
}
