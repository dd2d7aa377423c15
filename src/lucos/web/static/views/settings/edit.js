/** The dialog of a setting. The cluster edits the VE file, and its plan comes before any change. */

import { html, luc, Note, post, readable, shortNames } from "../../kit.js";
import { lossOf, overloadsOf } from "../../tools/editor/planning.js";
import { PlanSteps } from "../../tools/editor/proposal.js";
import { Changes } from "../parts/changes.js";

/** @import { Values } from "../../ui/action.js" */
/**
 * `edits` go to the operation `edit`, and `options` to `luc set`. With a `revision` the form is refused if
 * the VE has changed since it opened.
 * @typedef {Omit<Tools.Action, "command" | "run"> & {edits: (values: Values) => object,
 *   options: (values: Values) => (string | number | false)[], revision?: string}} Form
 */

/** @param {string} target @param {Form} form @returns {Tools.Action} */
export const editing = (target, { edits, options, revision = "", ...action }) => ({
  title: `${action.label}: ${shortNames(target)}`,
  ...action,
  command: (values) => luc("set", target, ...options(values)),
  async review(values, task) {
    /** @type {string[]} */
    const warnings = [];
    const asked = { target, edits: edits(values), revision, dry_run: true };
    const { proposal, revision: planned } = await post("edit", asked, {
      ...task,
      onWarnings: (more) => warnings.push(...more),
    });
    return {
      value: planned,
      empty: !proposal.diff.length,
      danger: Boolean(lossOf(proposal)),
      content: html`<${Changes} changes=${proposal.diff} about=${target} />
        ${[...warnings, ...overloadsOf(proposal)].map((text) => html`<${Note} tone="warn">${readable(text)}<//>`)}
        ${proposal.plan.actions.length > 0 && html`<${PlanSteps} proposal=${proposal} warnings=${[]} />`}`,
    };
  },
  run: async (values, task, planned) =>
    (await post("edit", { target, edits: edits(values), revision: planned }, task)).outcomes,
});

/** Only what the user has changed is sent, so a form undoes nobody else's edit. @type {(old: object, wanted: Values) => Values} */
export const changed = (old, wanted) =>
  Object.fromEntries(
    Object.entries(wanted).filter(([key, value]) => String(value) !== String(old[key] ?? "")),
  );

/** `KEY=VALUE,KEY=A+B`, as `luc set` takes it. @param {object} keys */
export const keysText = (keys) =>
  Object.entries(keys)
    .map(([key, value]) => `${key}=${[value].flat().join("+")}`)
    .join(",");
