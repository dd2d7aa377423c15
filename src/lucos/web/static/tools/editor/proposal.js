// Shows a plan: what changes, what moves, when and why.

import { Badge, count, duration, html, mib, Note, readable, shortNames, useState } from "../../kit.js";

const SHOWN_AT_ONCE = 50;
/** @type {Record<string, string>} */
const TONES = { boot: "ok", migrate: "busy", shutdown: "bad", kill: "bad" };

/** @template T @param {{items: T[], label: string, kind?: string, show?: (item: T) => unknown}} props */
export function LongList({ items, label, kind = "plan-changes", show = String }) {
  const [shown, setShown] = useState(SHOWN_AT_ONCE);
  if (!items.length) return null;
  return html`<ul class=${kind} aria-label=${label}>
      ${items.slice(0, shown).map((item) => html`<li>${show(item)}</li>`)}
    </ul>
    ${items.length > shown && html`<button type="button" class="small" onClick=${() => setShown(4 * shown)}>Show more of the ${items.length}</button>`}`;
}

/** @param {{proposal: Luc.Proposal, warnings: string[]}} props */
export function PlanSteps({ proposal, warnings }) {
  const steps = proposal.plan.actions;
  const whole_s = steps.reduce((latest_s, step) => Math.max(latest_s, step.end_s ?? 0), 0);
  /** @param {number} time_s */
  const share = (time_s) => `${(100 * time_s) / (whole_s || 1)}%`;

  /** @param {Luc.PlannedAction} step */
  function show({ action, reason, start_s = 0, end_s = 0 }) {
    const copied_mib = proposal.disk_mib[action.vm ?? ""];
    return html`<div class="row">
        <${Badge} tone=${TONES[action["type"]]}>${action["type"]}<//>
        <strong>${shortNames(action.vm)}</strong>
        <span
          >${"destination" in action ? `${action.source} → ${action.destination}` : "node" in action && `on ${action.node}`}</span
        >
      </div>
      <div class="muted">
        ${[reason, duration(end_s - start_s), copied_mib && `copies ${mib(copied_mib)} of disks`].filter(Boolean).join(" · ")}
      </div>
      <div class="plan-time">
        <span style=${{ marginLeft: share(start_s), width: share(end_s - start_s) }} />
      </div>`;
  }

  return html`${warnings.map((warning) => html`<${Note} tone="warn">${readable(warning)}<//>`)}
    <${LongList} label="Steps" kind="plan-steps" items=${steps} show=${show} />
    <p class="muted">
      ${steps.length ? `${count(steps.length, "step")} in about ${duration(whole_s)}` : "Nothing has to move."}
    </p>`;
}
