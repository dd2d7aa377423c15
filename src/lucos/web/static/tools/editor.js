// A VE file in an editor: plan, look, apply.

import {
  Action,
  Card,
  Command,
  ErrorNote,
  Field,
  Loaded,
  Note,
  Page,
  get,
  go,
  href,
  html,
  luc,
  may,
  post,
  useQuery,
  useRef,
  useState,
} from "../kit.js";
import { Changes } from "../views/parts/changes.js";
import { renaming } from "../views/settings/identity.js";
import { loadDraft, useDraft } from "./drafts.js";
import { CodeArea } from "./editor/code-area.js";
import { NamedFiles } from "./editor/named-files.js";
import { lossOf, NEW_VE, planEdit, sourceOf } from "./editor/planning.js";
import { PlanSteps } from "./editor/proposal.js";
import { isForEachSite, planRollout, RolloutReview } from "./editor/rollout-plan.js";
import { saveFile, useAttempt } from "./forms.js";

/** @import { Planned, Source } from "./editor/planning.js" */
/** @import { PlannedRollout } from "./editor/rollout-plan.js" */

const FILE_BYTES_MAX = 4 * 2 ** 20;
const EXAMPLE = `[ve]
name = "shop"
image = "debian"

[[vm]]
name = "web"
count = 2
memory_mib = 1024

[network]
uplink = true

[constraints]
plasma = '''
spread(web[1..2]);  // never on one host
'''
`;
const ROLLOUT_EXAMPLE = `[ve]
name = "till"
image = "debian"
each_site = "tag:shop"

[[vm]]
name = "till"
check = "tcp:22"  # or the site rolls back

[network]
uplink = true

[update]
window = "02:00-04:00"
`;

/** @param {Tools.ViewProps} props */
export default function Editor({ name, query: { rollout } }) {
  const ofVe = useQuery("info", name && !rollout ? { name } : null, { everyMs: 0 });
  const ofRollout = useQuery("rolloutfile", name && rollout ? { name } : null, { everyMs: 0 });
  const info = rollout ? ofRollout : ofVe;
  const base = ofVe.data ? sourceOf(ofVe.data) : (ofRollout.data ?? null);
  const draftName = `${rollout ? "rollout" : "editor"}/${name}`;
  const workbench = html`<${Workbench}
    key=${draftName}
    draftName=${draftName}
    example=${rollout ? ROLLOUT_EXAMPLE : EXAMPLE}
    ve=${name}
    base=${base}
    onDiscard=${info.reload}
  />`;
  const noFile = html`<${Note} tone="warn"
    >${name} has no VE file on record. A new file would replace all its settings.<//
  >`;
  // A draft stays within reach also if its VE is gone.
  const ready = !name || base?.text || loadDraft(draftName);
  return html`<${Page}
    title=${name ? `Edit ${name}` : "VE file"}
    subtitle="Nothing changes until you apply a plan"
    crumb=${name ? [name, href(rollout ? "rollouts" : "ves", name)] : undefined}
  >
    ${ready ? workbench : html`<${Loaded} query=${info}>${() => noFile}<//>`}
  <//>`;
}

/** @param {{ve: string, draftName: string, example: string, base: Source | null, onDiscard: () => void}} props */
function Workbench({ ve, draftName, example, base, onDiscard }) {
  const blank = { text: example, waves: "", adopt: false, files: {}, rules_for_all: false, ...base, base };
  const { draft, edited, kept, change, discard } = useDraft(draftName, blank);
  const [latest, setLatest] = useState(/** @type {Planned | null} */ (null));
  const [rollout, setRollout] = useState(/** @type {PlannedRollout | null} */ (null));
  const { busy, error, attempt, forget } = useAttempt();
  const chooser = useRef(/** @type {HTMLInputElement | null} */ (null));
  /** @param {Source} source */
  const fileOf = ({ text, files, rules_for_all }) => ({
    name: `${ve || "new"}.luc`,
    text,
    files,
    rules_for_all,
  });
  const file = fileOf(draft);
  /** @param {object} other */
  const isThisFile = (other) => JSON.stringify(other) === JSON.stringify(file);
  const planned = latest && isThisFile(latest.file) ? latest : null;
  const forEachSite = isForEachSite(draft.text);
  const plannedRollout =
    rollout && isThisFile(rollout.file) && rollout.waves === draft.waves && rollout.adopt === draft.adopt
      ? rollout
      : null;

  /** @param {Source | null} since */
  const planSince = (since) =>
    attempt(async () => {
      setLatest(null);
      setRollout(null);
      if (forEachSite) return setRollout(await planRollout(file, draft.waves, draft.adopt));
      if (since !== draft.base) change({ base: since });
      setLatest(await planEdit(file, since));
    });
  const plan = planSince(draft.base);
  /** The rename has changed the stored file, which is no conflict. */
  const onRenamed = attempt(async () => {
    setLatest(null);
    const since = sourceOf(await get("info", { name: planned?.proposal.ve }));
    change({ base: since });
    setLatest(await planEdit(file, since));
  });
  /** @param {string} text */
  function onText(text) {
    forget();
    change({ text });
  }
  async function open() {
    const chosen = chooser.current?.files?.[0];
    if (!chooser.current || !chosen) return;
    chooser.current.value = "";
    if (!edited || confirm(`Replace your draft with ${chosen.name}?`)) onText(await textOf(chosen));
  }
  function startOver() {
    if (!confirm("Discard what you have typed?")) return;
    discard();
    forget();
    onDiscard();
  }
  /** A long apply ends while its user types on, or is elsewhere. @param {string} applied */
  function onApplied(applied) {
    if (!isThisFile(fileOf({ ...draft, ...loadDraft(draftName) }))) return;
    discard();
    if (chooser.current) go(href(forEachSite ? "rollouts" : "ves", applied));
  }
  /** @param {KeyboardEvent} event */
  const onKey = (event) => event.key === "Enter" && (event.ctrlKey || event.metaKey) && plan(event);

  const tools = html`<input type="file" hidden ref=${chooser} onChange=${attempt(open)} />
    <button class="small" onClick=${() => chooser.current?.click()}>Open</button>
    <button class="small" onClick=${() => saveFile(file.name, [file.text])}>Download</button>
    <button class="small" disabled=${!edited} onClick=${startOver}>Discard draft</button>`;
  return html`<div class="workbench">
    <${Card} title=${file.name} actions=${tools}>
      <div class="stack" onKeyDown=${onKey}>
        <${CodeArea}
          label="VE file"
          text=${draft.text}
          onText=${onText}
          fault=${faultOf(error, file.name)}
          describedBy="file-error"
        />
        <div id="file-error"><${ErrorNote} error=${error} /></div>
        ${!kept && html`<${Note} tone="warn">The browser has no space for this draft. Download it before you leave.<//>`}
        <details open=${error?.cause === "FileNotSent" || undefined}>
          <summary>Named files (${Object.keys(draft.files).length}) and options</summary>
          <div class="stack">
            <${NamedFiles} files=${draft.files} onFiles=${(files) => change({ files })} />
            ${
              (may("govern") || draft.rules_for_all) &&
              html`<${Field}
                type="checkbox"
                label="Its rules bind the VMs of all VEs"
                value=${draft.rules_for_all}
                onValue=${(rules_for_all) => change({ rules_for_all })}
              />`
            }
          </div>
        </details>
      </div>
    <//>
    <${Card}
      title="What would happen"
      actions=${html`<button class=${planned || plannedRollout ? "" : "primary"} onClick=${plan}>${busy ? "Planning…" : "Plan"}</button>`}
    >
      <div class="stack" aria-live="polite">
        ${forEachSite && html`<${Field} label="Waves" hint="The default for a change is 1,10%,100%: one site, a tenth, all." value=${draft.waves} onValue=${(waves) => change({ waves })} /><${Field} type="checkbox" label="Take over existing VEs of this name" value=${draft.adopt} onValue=${(adopt) => change({ adopt })} />`}
        ${plannedRollout && html`<${RolloutReview} planned=${plannedRollout} onApplied=${onApplied} />`}
        ${!planned && !plannedRollout && html`<p class="muted">A plan checks the file. It shows where VMs start, what must move, and why. Press <kbd>Ctrl</kbd>+<kbd>Enter</kbd> for one.</p>`}
        ${planned?.other && html`<${Conflict} ve=${planned.proposal.ve} text=${planned.other.text} onReplace=${planSince(planned.other)} />`}
        ${planned && !planned.other && html`<${Review} key=${planned} planned=${planned} onRenamed=${onRenamed} onApplied=${onApplied} />`}
        <${Command}
          line=${luc("plan", file.name, Boolean(draft.base) && !forEachSite && "--keep-stopped", file.rules_for_all && "--rules-for-all")}
        />
      </div>
    <//>
  </div>`;
}

/** @param {{ve: string, text: string, onReplace: () => void}} props */
function Conflict({ ve, text, onReplace }) {
  return html`<${Note} tone="warn"
      >${ve} has changed since you started editing. Copy what you need from its new file.<//
    >
    <pre class="plain-text" tabindex="0">${text}</pre>
    <div class="row"><button onClick=${onReplace}>Plan to replace it</button></div>`;
}

/** @param {{planned: Planned, onApplied: (ve: string) => void, onRenamed: () => void}} props */
function Review({ planned, onApplied, onRenamed }) {
  const { file, proposal, warnings, keep_stopped } = planned;
  const { ve, plan, revision, diff, pending, renames, reimaged = [] } = proposal;
  const [replaces, setReplaces] = useState(false);
  const asks = renames.length > 0 && !replaces;
  const loss = lossOf(proposal);
  /** @type {Tools.Action} */
  const apply = {
    label: "Apply",
    title: `Apply the plan for ${ve}`,
    text: `${loss} If ${ve} has changed since the plan, nothing is done.`,
    danger: Boolean(loss),
    confirm: loss ? ve : "",
    command: () =>
      luc(
        "apply",
        file.name,
        "--revision",
        revision,
        keep_stopped && "--keep-stopped",
        file.rules_for_all && "--rules-for-all",
      ),
    run: (_, options) =>
      post(
        "apply",
        { file, plan, keep_stopped, reimage: reimaged.length ? reimaged : undefined },
        { ...options, revision },
      ),
    onDone: () => onApplied(ve),
  };
  return html`<p>
      <strong>${ve}</strong>
      ${revision === NEW_VE ? " is a new VE." : diff.some((change) => change.field !== "file") ? " changes:" : " keeps its VMs and settings."}
    </p>
    ${
      asks &&
      html`<${Note} tone="warn"
        ><div class="stack">
          ${renames.map(
            ({ old, new: name }) =>
              html`<p>Is ${name} the new name of ${old}? Otherwise it gets a blank disk.</p>
                <div class="row">
                  <${Action}
                    primary
                    ...${renaming(old, name)}
                    label="Yes, rename it"
                    onDone=${() => onRenamed()}
                  />
                </div>`,
          )}
          <div class="row"><button onClick=${() => setReplaces(true)}>No, start blank</button></div>
        </div><//
      >`
    }
    ${diff.length > 0 && html`<${Changes} changes=${diff} about=${ve} />`}
    ${
      pending.length > 0 &&
      html`<p>Still pending:</p>
        <${Changes} label="Pending changes" changes=${pending} />`
    }
    <${PlanSteps} proposal=${proposal} warnings=${warnings} />
    <div class="row"><${Action} primary disabled=${asks} ...${apply} /></div>`;
}

/** The place that an error names as FILE:LINE or FILE:LINE:COLUMN. @param {Error | null} error @param {string} file */
function faultOf(error, file) {
  const place = /^(\d+)(?::(\d+))?/.exec(error?.message.split(`${file}:`)[1] ?? "");
  return place && { line: Number(place[1]), column: Number(place[2] ?? 1) };
}

/** @param {File} file */
async function textOf(file) {
  if (file.size > FILE_BYTES_MAX) throw new Error(`${file.name} is too large: a VE file has at most 4 MiB`);
  const data = await file.arrayBuffer();
  try {
    return new TextDecoder("utf-8", { fatal: true }).decode(data).replaceAll("\r\n", "\n");
  } catch {
    throw new Error(`${file.name} is not UTF-8 text: save it as that`);
  }
}
