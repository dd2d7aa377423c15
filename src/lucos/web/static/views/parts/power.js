/** The actions that VMs and VEs share, on one or on many. */

import { Action, ApiError, count, html, luc, post, shortNames } from "../../kit.js";

const AT_ONCE = 8;
export const UP = ["running", "stuck", "paused"];

/**
 * `states` are those of VMs for which it is offered; without them it always is. `word` is that of `luc`.
 * @type {{label: string, op: keyof Luc.Results, word?: string, args?: object, states?: string[], danger?: boolean, text: string}[]}
 */
const VERBS = [
  {
    label: "Start",
    op: "start",
    states: ["stopped", "killed", "lost", "failed", "crashed", "ready"],
    text: "VMs that are off boot from their disks, on any host that has capacity.",
  },
  { label: "Resume", op: "resume", states: ["paused", "sleeping"], text: "Guests continue where they were." },
  {
    label: "Stop",
    op: "stop",
    states: UP,
    text: 'Guests shut down, as by their power button. One that takes longer than its shutdown timeout loses its power. Disks stay, unless the VE file says disk = "fresh".',
  },
  {
    label: "Reboot",
    op: "reboot",
    states: ["running"],
    text: "Guests shut down cleanly, and boot again with their pending changes.",
  },
  {
    label: "Pause",
    op: "pause",
    states: ["running"],
    text: "Guests freeze. They keep their memory, and use no CPU.",
  },
  {
    label: "Reset",
    op: "reboot",
    word: "reset",
    args: { hard: true },
    states: ["running", "stuck"],
    danger: true,
    text: "This is the reset button. What guests have not written to their disks is lost.",
  },
  {
    label: "Kill",
    op: "kill",
    states: UP,
    danger: true,
    text: "This cuts the power. What guests have not written to their disks is lost.",
  },
  {
    label: "Delete",
    op: "delete",
    word: "rm",
    danger: true,
    text: "VMs stop, and their disks and checkpoints are deleted. Data disks stay. For a day, unless space runs low, you can restore them from the trash, under Storage.",
  },
];

/**
 * A failure does not stop the others. VMs of one VE take turns, as each changes the VE's record.
 * @param {string[]} targets
 * @param {(target: string, options?: object) => Promise<any>} run
 * @param {import("../../core/tasks.js").TaskOptions} options
 */
async function onEach(targets, run, options) {
  if (targets.length === 1) return run(targets[0], options);
  const groups = Map.groupBy(targets, (target) => target.split(".")[0]).values();
  const outcomes = [];
  const tell = () => options.onStep(`${outcomes.length} of ${targets.length}. Keep this tab open.`);
  async function work() {
    for (const group of groups) {
      for (const vm of group) {
        outcomes.push(await run(vm).catch((error) => ({ vm, ok: false, error: ApiError.of(error).message })));
        tell();
      }
    }
  }
  const warn = (event) => event.preventDefault();
  addEventListener("beforeunload", warn);
  tell();
  await Promise.all(Array.from({ length: AT_ONCE }, work));
  removeEventListener("beforeunload", warn);
  return outcomes.flat();
}

/**
 * `children` are further actions for the menu.
 * @param {{targets: string[], states?: string[], onDeleted: () => void, children?: unknown}} props
 */
export function PowerActions({ targets, states, onDeleted, children }) {
  const subject = targets.length === 1 ? shortNames(targets[0]) : count(targets.length, "VM");
  const offered = VERBS.filter(
    (verb) => !states || (verb.states?.some((state) => states.includes(state)) ?? true),
  );
  /** @param {(typeof VERBS)[number]} verb */
  const action = ({ label, op, word = op, args, danger, text }) =>
    html`<${Action}
      key=${label}
      label=${label}
      title="${label} ${subject}"
      text=${text}
      danger=${danger}
      confirm=${op === "delete" ? subject : ""}
      command=${() => targets.map((target) => luc(word, target)).join(" &&\n")}
      run=${(_, options) => onEach(targets, (target, each) => post(op, { target, ...args }, each), options)}
      onDone=${() => op === "delete" && onDeleted()}
    />`;
  return html`${offered.filter((verb) => !verb.danger).map(action)}
    <${More}>${children}${offered.filter((verb) => verb.danger).map(action)}<//>`;
}

/** @param {{children: unknown}} props */
function More({ children }) {
  function close({ currentTarget }) {
    const menu = currentTarget.closest("details");
    menu.open = false;
    menu.firstChild.focus();
  }
  function left({ currentTarget, relatedTarget }) {
    if (!currentTarget.contains(relatedTarget)) currentTarget.open = false;
  }
  return html`<details
    class="more"
    onFocusOut=${left}
    onKeyDown=${(event) => event.key === "Escape" && close(event)}
  >
    <summary class="button">More</summary>
    <div tabindex="-1" onClick=${close}>${children}</div>
  </details>`;
}

/** @param {{ves: string[]}} props */
export function TagAction({ ves }) {
  const words = (text) => text.split(/[\s,]+/).filter(Boolean);
  const line = (ve, { add, remove }) =>
    luc("ve", "tag", ve, ...words(add), ...words(remove).flatMap((tag) => ["--remove", tag]));
  return html`<${Action}
    label="Tag"
    title="Tag ${ves.length === 1 ? ves[0] : count(ves.length, "VE")}"
    text="A tag belongs to a VE, so all its VMs have it."
    fields=${[
      { name: "add", label: "Add", hint: "Such as: prod team=web" },
      { name: "remove", label: "Remove" },
    ]}
    command=${(values) => ves.map((ve) => line(ve, values)).join(" &&\n")}
    run=${({ add, remove }, options) => onEach(ves, (ve, each) => post("tagve", { ve, add: words(add), remove: words(remove) }, each), options)}
  />`;
}
