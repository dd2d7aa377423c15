// What `luc doctor` finds on all hosts, the worst first.

import { Badge, Field, Page, count, html, luc, post, setQuery, useEffect, useState } from "../kit.js";
import { useAttempt } from "./forms.js";
import { Listing } from "./listing.js";

const TONES = { error: "bad", warning: "warn", ok: "ok" };

/** @param {{text: string, fix: string}} trouble */
export const withFix = ({ text, fix }) =>
  html`<div class="prose">${text}${fix && html`<div class="mono muted">${fix}</div>`}</div>`;

/** @type {Tools.Column<Luc.Finding>[]} */
const COLUMNS = [
  { title: "Status", cell: ({ status }) => html`<${Badge} tone=${TONES[status]}>${status}<//>` },
  { title: "Host", cell: (finding) => finding.node },
  { title: "Check", cell: (finding) => finding.check, wide: true },
  { title: "Finding and fix", cell: withFix },
];

/** @param {Tools.ViewProps} props */
export default function Doctor({ query }) {
  const findings = useFindings();
  const [errors, warnings, passed] = Object.keys(TONES).map(
    (status) => findings.data?.filter((finding) => finding.status === status) ?? [],
  );
  const summary = `${count(errors.length, "error")}, ${count(warnings.length, "warning")}, ${passed.length} passed`;
  const again = html`<button disabled=${findings.busy} onClick=${findings.examine}>Check again</button>`;
  const choice = html`<${Field}
    type="checkbox"
    label="Show what passed"
    value=${Boolean(query.passed)}
    onValue=${(on) => setQuery({ passed: on ? "yes" : "" })}
  />`;
  return html`<${Page} title="Doctor" subtitle="Checks each host, and the ways between them" actions=${again}>
    <${Listing}
      title=${findings.data ? summary : "Findings"}
      label="Findings"
      actions=${choice}
      query=${findings}
      rows=${[...errors, ...warnings, ...(query.passed ? passed : [])]}
      columns=${COLUMNS}
      empty="Nothing is wrong."
      command=${luc("doctor", "--all")}
    />
  <//>`;
}

/** The checks send probes and try things out, so they are not polled. */
function useFindings() {
  const [data, setData] = useState(/** @type {Luc.Finding[] | undefined} */ (undefined));
  const { busy, error, attempt } = useAttempt();
  const examine = attempt(async () => {
    setData(undefined);
    setData(await post("doctor", { everyone: true }, { repeatable: true }));
  });
  useEffect(() => void examine(), []);
  return { data, error, warnings: [], busy, examine };
}
