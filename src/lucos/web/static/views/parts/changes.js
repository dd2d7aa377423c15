/** The changes of a plan: old, new, and what to know before applying them. */

import { Badge, html, settingLabel, settingValue, shortNames, Table } from "../../kit.js";

const WHEN = { reboot: "needs a reboot", "first-boot": "only at the first boot" };

/** The rows name their subjects, unless that is `about`. @param {{changes: Luc.Change[], label?: string, about?: string}} props */
export function Changes({ changes, label = "Changes", about }) {
  const value = (field, text) => settingValue(field, text) || html`<span class="muted">none</span>`;
  /** @type {Tools.Column<Luc.Change>[]} */
  const columns = [
    {
      title: "Setting",
      cell: ({ subject, field, when, irreversible, note }) =>
        html`<div class="row">
            <strong>${settingLabel(field)}</strong>
            ${subject !== about && html`<span class="muted">${shortNames(subject)}</span>`}
            ${WHEN[when] && html`<${Badge} tone="warn">${WHEN[when]}<//>`}
            ${irreversible && html`<${Badge} tone="bad">cannot be undone<//>`}
          </div>
          ${note && html`<small>${note}</small>`}`,
    },
    { title: "Old", cell: (change) => value(change.field, change.old) },
    { title: "New", cell: (change) => value(change.field, change.new) },
  ];
  return html`<div class="changes">
    <${Table} label=${label} rows=${changes} columns=${columns} empty="Nothing changes." />
  </div>`;
}
