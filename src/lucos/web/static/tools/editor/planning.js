// Plans a VE file, and finds what it would overwrite.

import { get, post } from "../../kit.js";

/** The revision of a VE that does not exist. */
export const NEW_VE = "none";

/** @typedef {{text: string, files: Record<string, string>, rules_for_all: boolean}} Source */
/** @typedef {Awaited<ReturnType<typeof planEdit>>} Planned */

/** @param {Luc.Info} info @returns {Source} */
export const sourceOf = ({ file, files, rules_for_all }) => ({ text: file, files, rules_for_all });

/** @param {Partial<Source>} file @param {string} [site] */
export async function planFile(file, keep_stopped = false, site) {
  /** @type {string[]} */
  const warnings = [];
  const proposal = await post(
    "plan",
    { file, keep_stopped },
    { site, onWarnings: (more) => warnings.push(...more) },
  );
  return { proposal, warnings: [...warnings, ...overloadsOf(proposal)] };
}

/** What a user must confirm; empty if nothing is lost. @param {Luc.Proposal} proposal */
export function lossOf({ diff, reimaged = [] }) {
  const losses = [
    reimaged.length > 0 && "It replaces boot disks.",
    diff.some((change) => change.field === "vm" && !change.new) && "It removes VMs.",
    diff.some((change) => change.irreversible) && "It cannot be undone.",
  ];
  return losses.filter(Boolean).join(" ");
}

/** @param {Luc.Proposal} proposal */
export const overloadsOf = (proposal) =>
  proposal.overloads.map(
    ({ node, load_pct, capacity_pct }) =>
      `${node} will be overloaded: its VMs want ${Math.round(load_pct)} % CPU, and it has ${Math.round(capacity_pct)} %`,
  );

/**
 * `other` is the VE's file if that is not the `base` of the edit. Stopped VMs stay stopped.
 * @param {Source & {name: string}} file
 * @param {Source | null} base
 */
export async function planEdit(file, base) {
  const { proposal, warnings } = await planFile(file, Boolean(base));
  const planned = { file, keep_stopped: Boolean(base), proposal, warnings, other: null };
  if (proposal.revision === NEW_VE) return planned;
  // Asked after the plan, whose revision guards all later changes.
  const info = await get("info", { name: proposal.ve });
  const present = sourceOf(info);
  return JSON.stringify(present) === JSON.stringify(base) ? planned : { ...planned, other: present };
}
