import { html, Table } from "../../kit.js";

/** The API leaves out what has its default. @type {(names?: string[], sets?: string[][]) => string} */
const listed = (names = [], sets = []) => [...names, ...sets.map((set) => `{${set.join(", ")}}`)].join(", ");

/** @type {import("../../kit.js").Column<Partial<Luc.Constraint>>[]} */
const COLUMNS = [
  { title: "Rule", cell: (rule) => html`<code>${rule.kind} ${rule.resource} ${rule.amount}</code>` },
  { title: "VMs", cell: (rule) => listed(rule.vms, rule.sets) },
  { title: "Hosts", cell: (rule) => listed(rule.nodes, rule.groups) },
  {
    title: "Holds",
    cell: ({ weight, continuous = true }) =>
      weight ? `if it can (weight ${weight})` : continuous ? "always" : "after each plan",
  },
  { title: "From", wide: true, cell: (rule) => rule.label },
];

/** @param {{rules?: Luc.Constraint[]}} props */
export function Rules({ rules = [] }) {
  return html`<${Table}
    label="Rules"
    rows=${rules}
    columns=${COLUMNS}
    empty="No rules of its own. A VE file has them under [constraints]."
  />`;
}
