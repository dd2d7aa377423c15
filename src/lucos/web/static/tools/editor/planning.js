// Plans a VE file, and finds what it would overwrite.

import { get, post } from "../../kit.js";

/** The revision of a VE that does not exist. */
export const NEW_VE = "none";

/** @typedef {{text: string, files: Record<string, string>, rules_for_all: boolean}} Source */
/** @typedef {Awaited<ReturnType<typeof planEdit>>} Planned */

/** @param {Luc.Info} info @returns {Source} */
export const sourceOf = ({ file, files, rules_for_all }) => ({ text: file, files, rules_for_all });

/** @param {Partial<Source>} file */
export async function planFile(file) {
  /** @type {string[]} */
  const warnings = [];
  const proposal = await post("plan", { file }, { onWarnings: (more) => warnings.push(...more) });
  for (const { node, load_pct, capacity_pct } of proposal.overloads) {
    warnings.push(
      `${node} will be overloaded: its VMs want ${Math.round(load_pct)} % CPU, and it has ${Math.round(capacity_pct)} %`,
    );
  }
  return { proposal, warnings };
}

/**
 * `other` is the VE's file if that is not the `base` of the edit. `undone` has the changes that its file would
 * make without any edit: they take back commands, such as `luc disk attach`.
 * @param {Source & {name: string}} file
 * @param {Source | null} base
 */
export async function planEdit(file, base) {
  const { proposal, warnings } = await planFile(file);
  const planned = { file, proposal, warnings, other: null, undone: [] };
  if (proposal.revision === NEW_VE) return planned;
  // Asked after the plan, whose revision guards all later changes.
  const info = await get("info", { name: proposal.ve });
  // The plan names only the VMs that it shuts down, but stopped ones leave too.
  const staying = new Set([...proposal.added, ...proposal.kept]);
  proposal.removed = info.vms.map((vm) => vm.id).filter((vm) => !staying.has(vm));
  const present = sourceOf(info);
  if (JSON.stringify(present) !== JSON.stringify(base)) return { ...planned, other: present };
  // A file that cannot be planned any more may be what the edit repairs.
  const unedited = await post("plan", { file: present }).catch(() => null);
  const anyway = new Set(unedited ? changesOf(unedited) : []);
  return { ...planned, undone: changesOf(proposal).filter((change) => anyway.has(change)) };
}

/** @param {Luc.Proposal} proposal */
export const changesOf = (proposal) => [
  ...proposal.removed.map((vm) => `${vm} ends and leaves the VE`),
  ...proposal.rules_removed.map((rule) => `the rule ${ruleText(rule)} is removed`),
  ...proposal.rules_added.map((rule) => `the rule ${ruleText(rule)} is added`),
  ...proposal.settings,
  ...proposal.added.map((vm) => `${vm} starts`),
];

/** @param {Luc.Constraint} rule */
function ruleText({
  kind,
  vms = [],
  nodes = [],
  sets = [],
  groups = [],
  resource,
  amount,
  weight,
  continuous = true,
}) {
  /** @param {string[]} names */
  const braced = (names) => (names.length ? `{${names.join(", ")}}` : "");
  const parts = [...[vms, nodes, sets.map(braced), groups.map(braced)].map(braced), resource, amount];
  return `${continuous ? "" : ">> "}${weight ? `~${weight} ` : ""}${kind}(${parts.filter(Boolean).join(", ")})`;
}
