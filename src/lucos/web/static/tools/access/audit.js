// The audit trail of all hosts, the newest first.

import { Badge, Field, Page, dateTime, href, html, luc, setQuery, useQuery, useState } from "../../kit.js";
import { option } from "../forms.js";
import { Listing } from "../listing.js";

const PAGE_ROWS = 100;

/** @type {Tools.Column<Luc.AuditRow>[]} */
const COLUMNS = [
  { title: "Time", cell: (entry) => dateTime(entry.time_s) },
  { title: "By", cell: (entry) => (entry.caller || "unknown") + (entry.owner ? ` for ${entry.owner}` : "") },
  { title: "Request", cell: ({ op, subject }) => html`<span class="mono">${op} ${subject}</span>` },
  {
    title: "Result",
    cell: ({ result }) => result && html`<${Badge} tone=${result === "done" ? "ok" : "bad"}>${result}<//>`,
  },
  { title: "Token", cell: (entry) => entry.token, wide: true },
  { title: "From", cell: (entry) => entry.address, wide: true },
  { title: "Host", cell: (entry) => entry.node, wide: true },
];

/** @param {Tools.ViewProps} props */
export default function Audit({ query: { by = "", until } }) {
  const [typed, setTyped] = useState(by);
  const trail = useQuery(
    "audit",
    { caller: by, limit: PAGE_ROWS, ...(until && { until_s: Number(until) }) },
    { everyMs: 15_000 },
  );
  const rows = trail.data?.toSorted((a, b) => b.time_s - a.time_s) ?? [];
  /** @param {Event} event */
  function search(event) {
    event.preventDefault();
    setQuery({ by: typed.trim(), until: "" });
  }
  return html`<${Page}
    title="Audit trail"
    subtitle="Who changed something or entered a guest, and who was refused"
  >
    <form class="row filter-row" onSubmit=${search}>
      <${Field} label="User or token" type="search" value=${typed} onValue=${setTyped} />
      <button>Search</button>
      ${until && html`<a class="button" href=${href("audit", "", { by })}>Newest</a>`}
      ${rows.length === PAGE_ROWS && html`<a class="button" href=${href("audit", "", { by, until: String(rows[PAGE_ROWS - 1].time_s) })}>Older</a>`}
    </form>
    <${Listing}
      label="Audit trail"
      query=${trail}
      rows=${rows}
      columns=${COLUMNS}
      empty="There is no such entry."
      command=${luc("audit", ...option("--by", by))}
    />
  <//>`;
}
