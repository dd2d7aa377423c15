// The plan of a VE file for many sites.

import { Action, byName, count, html, luc, Note, post, readable } from "../../kit.js";
import { Changes } from "../../views/parts/changes.js";
import { option } from "../forms.js";
import { lossOf, NEW_VE } from "./planning.js";
import { LongList } from "./proposal.js";

const NAMED_MAX = 6;

/** @typedef {{file: {name: string}, waves: string, adopt: boolean, plan: Luc.RolloutPlan, warnings: string[]}} PlannedRollout */

/** @param {string} text */
export const isForEachSite = (text) => /^\s*(ve\.)?each_site\s*=/m.test(text);

/** @type {(file: {name: string}, waves: string, adopt: boolean) => Promise<PlannedRollout>} */
export async function planRollout(file, waves, adopt) {
  /** @type {string[]} */
  const warnings = [];
  const onWarnings = (more) => warnings.push(...more);
  const plan = await post("planrollout", { file, waves, adopt }, { site: "", onWarnings });
  return { file, waves, adopt, plan, warnings: [...warnings, ...(plan.warnings ?? [])] };
}

/** @param {string[]} sites */
function listed(sites) {
  const named = sites.toSorted(byName).slice(0, NAMED_MAX).join(", ");
  return sites.length > NAMED_MAX ? `${named} and ${sites.length - NAMED_MAX} more` : named;
}

/** @param {Luc.SitePlan[]} plans */
const namesOf = (plans) => listed(plans.map((each) => each.site));

/** @param {{planned: PlannedRollout, onApplied: (name: string) => void}} props */
export function RolloutReview({ planned: { file, waves, adopt, plan, warnings }, onApplied }) {
  const { name, base, sites, left = [] } = plan;
  const refused = sites.filter((each) => each.error);
  const skip_blocked = refused.length > 0;
  const alike = Map.groupBy([...refused, ...sites.filter((each) => !each.error)], (each) =>
    JSON.stringify([each.error, each.unchanged, each.warnings, each.proposal?.diff]),
  );
  const loss = [...new Set(sites.map(({ proposal }) => proposal && lossOf(proposal)))].join(" ").trim();
  /** @type {Tools.Action} */
  const apply = {
    needs: "govern",
    label: "Roll out",
    title: `Roll out ${name} to ${count(sites.length, "site")}`,
    text: `${loss} A site that fails its health check rolls back, and later waves stop.`,
    fields: skip_blocked
      ? [{ name: "skip", type: "checkbox", required: true, label: `Start without ${namesOf(refused)}` }]
      : [],
    danger: Boolean(loss),
    confirm: loss ? name : "",
    command: () =>
      luc(
        "apply",
        file.name,
        ...option("--waves", waves),
        adopt && "--adopt",
        skip_blocked && "--skip-blocked",
      ),
    run: (_, options) =>
      post("applyrollout", { file, waves, adopt, skip_blocked, base }, { ...options, site: "" }),
    onDone: () => onApplied(name),
  };
  const byWave = [...Map.groupBy(sites, (each) => each.wave)].sort(([a], [b]) => a - b);
  return html`<p>
      <strong>${name}</strong> ${plan.changes ? "goes to" : "is unchanged in"} ${count(sites.length, "site")}.
    </p>
    <${LongList}
      label="Waves of the plan"
      items=${byWave}
      show=${([wave, plans]) => `Wave ${wave}: ${namesOf(plans)}`}
    />
    ${warnings.map((text) => html`<${Note} tone="warn">${readable(text)}<//>`)}
    ${left.length > 0 && html`<${Note}>No longer selected, and keeping the VE: ${listed(left)}<//>`}
    <${LongList}
      label="Plans of the sites"
      kind="feed site-plans"
      items=${[...alike.values()]}
      show=${sitePlans}
    />
    <div class="row">
      <${Action} primary disabled=${refused.length === sites.length || !plan.changes} ...${apply} />
    </div>`;
}

/** @param {Luc.SitePlan[]} plans of sites with the same changes */
function sitePlans(plans) {
  const [{ proposal, error, unchanged, warnings = [] }] = plans;
  const outcome = () => {
    if (error) return html`<${Note} tone="bad">${readable(error)}<//>`;
    if (unchanged) return html`<p>${readable(unchanged)}</p>`;
    if (!proposal) return html`<p>Unreachable. A site catches up when it returns.</p>`;
    if (proposal.revision === NEW_VE)
      return html`<p>A new VE with ${count(proposal.added.length, "VM")}.</p>`;
    return html`<${Changes} changes=${proposal.diff} about=${proposal.ve} />`;
  };
  return html`<strong>${namesOf(plans)}</strong> ${outcome()}
    ${warnings.map((text) => html`<${Note} tone="warn">${readable(text)}<//>`)}`;
}
