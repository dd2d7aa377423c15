/** One rollout, wave by wave. */

import {
  Action,
  byName,
  Card,
  count,
  duration,
  go,
  href,
  html,
  Loaded,
  luc,
  may,
  Note,
  Page,
  post,
  readable,
  siteHref,
  useQuery,
} from "../kit.js";
import { Progress, rolloutState, SITE_TONES } from "./parts/rollout-progress.js";

/** @param {import("../kit.js").ViewProps} props */
export default function Rollout({ name }) {
  const query = useQuery("showrollout", { name, cached: true }, { everyMs: 2000 });
  const rollout = query.data;
  return html`<${Page}
    title="Rollout of ${name}"
    crumb=${["Rollouts", "#/rollouts"]}
    subtitle=${rollout && html`${rolloutState(rollout)}<span>· ${summary(rollout)}</span>`}
    actions=${rollout && may("govern") && html`<${Actions} rollout=${rollout} />`}
  >
    <${Loaded} query=${query}>${waves}<//>
  <//>`;
}

/** @param {Luc.RolloutRow} rollout */
const summary = ({ revision, undone, selector, by, age_s }) =>
  `${undone ? `from revision ${undone} back to` : "revision"} ${revision} for ${selector} · ${duration(age_s)} ago by ${by}`;

/** @param {Luc.RolloutRow} rollout */
function waves({ name, state, reason, counts, sites = [] }) {
  const ordered = sites.toSorted(
    (a, b) => (a.wave || Infinity) - (b.wave || Infinity) || byName(a.site, b.site),
  );
  return html`${reason && html`<${Note} tone=${state === "failed" ? "bad" : ""}>${readable(reason)}<//>`}
    <${Progress} counts=${counts} />
    ${[...Map.groupBy(ordered, (row) => row.wave)].map(([wave, rows]) => html`<${Wave} key=${wave} ve=${name} wave=${wave} rows=${rows} />`)}`;
}

/** Sites in the same state for the same reason share a line. @param {{ve: string, wave: number, rows: Luc.RolloutSiteRow[]}} props */
function Wave({ ve, wave, rows }) {
  const label = wave ? `Wave ${wave}` : "No longer selected";
  const groups = [...Map.groupBy(rows, (row) => `${row.state} ${row.reason}`).values()];
  groups.sort(
    (a, b) => Number(b[0].state === "failed") - Number(a[0].state === "failed") || a.length - b.length,
  );
  /** @param {Luc.RolloutSiteRow[]} group */
  const line = (group) =>
    html`<li>
      <span class="state ${SITE_TONES[group[0].state]}">${group[0].state}</span>
      <div>
        <div class="site-names">
          ${group.map(({ site, revision }) => html`<a href=${siteHref(site, href("ves", revision ? ve : ""))} title=${revision ? `runs revision ${revision}` : undefined}>${site}</a>`)}
        </div>
        <small>${readable(group[0].reason)}</small>
      </div>
    </li>`;
  return html`<${Card} title=${label} actions=${html`<small>${count(rows.length, "site")}</small>`}>
    <ul class="feed site-groups" aria-label=${label}>
      ${groups.map(line)}
    </ul>
  <//>`;
}

/** @param {{rollout: Luc.RolloutRow}} props */
function Actions({ rollout: { name, state, counts, revision, undone } }) {
  /** @type {(label: string, word: string, op: keyof Luc.Results, text: string) => Tools.Action} */
  const action = (label, word, op, text) => ({
    label,
    title: `${label} the rollout of ${name}`,
    text,
    command: ({ skip_failed }) => luc("rollout", word, name, skip_failed && "--skip-failed"),
    run: (values, options) => post(op, { name, ...values }, options),
  });
  const pause = action(
    "Pause",
    "pause",
    "pauserollout",
    "No further site starts the change. Sites that have started finish it.",
  );
  const resume = action(
    "Resume",
    "resume",
    "resumerollout",
    "The waves continue. Sites that have failed try again.",
  );
  const undo = action(
    "Undo",
    "undo",
    "undorollout",
    "All sites return to the previous revision. VMs may restart, and lose what they have written to their boot disks since. Data disks keep their content.",
  );
  const remove = action(
    "Remove",
    "rm",
    "removerollout",
    "Each site keeps its VE, but gets no further changes. New sites do not get the VE.",
  );
  const skip = counts.failed
    ? [{ name: "skip_failed", type: "checkbox", label: "Leave out the failed sites" }]
    : [];
  return html`<a class="button" href=${href("editor", name, { rollout: "true" })}>Edit</a>
    ${["running", "done"].includes(state) && html`<${Action} ...${pause} />`}
    ${(state === "paused" || skip.length > 0) && html`<${Action} ...${resume} fields=${skip} />`}
    ${revision > 1 && !undone && html`<${Action} danger ...${undo} />`}
    <${Action} danger ...${remove} confirm=${name} onDone=${() => go("#/rollouts")} />`;
}
