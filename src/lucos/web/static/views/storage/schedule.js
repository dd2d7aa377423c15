/** A backup schedule as text and as a form. */

import { option } from "../../tools/forms.js";

const KEEPS = ["last", "daily", "weekly", "monthly", "yearly"];
const USUAL = { keep_daily: 7, keep_weekly: 4 };

/** @param {Luc.Schedule} schedule */
export function scheduleText({ every = "1 day", at, ...counts }) {
  const kept = KEEPS.flatMap((rule) => (counts[`keep_${rule}`] ? `${counts[`keep_${rule}`]} ${rule}` : []));
  return `every ${every}${at ? ` at ${at}` : ""}, keeps ${kept.join(", ") || "all"}`;
}

/** @param {Luc.TargetRow[]} targets @param {Partial<Luc.Schedule>} schedule */
export function scheduleFields(targets, schedule = USUAL) {
  const names = new Set([...targets.map((each) => each.name), ...(schedule.target ? [schedule.target] : [])]);
  return [
    {
      name: "every",
      label: "Every",
      value: schedule.every ?? "1 day",
      required: true,
      pattern: "[1-9]\\d{0,3} (min|h|days?)",
      hint: "30 min, 6 h, 1 day or 7 days",
    },
    {
      name: "at",
      label: "Start time in UTC",
      type: "time",
      value: schedule.at?.replace(" UTC", "").padStart(5, "0"),
    },
    { name: "target", label: "Target", options: [["", "every target"], ...names], value: schedule.target },
    ...KEEPS.map((rule) => ({
      name: `keep_${rule}`,
      label: `Keep ${rule}`,
      type: "number",
      min: 0,
      max: 10_000,
      value: schedule[`keep_${rule}`],
    })),
  ].map((field) => ({ ...field, half: true }));
}

/** @param {Record<string, any>} values */
export const scheduleOf = ({ every, at, target, ...counts }) => ({
  every,
  at: at ? `${at} UTC` : null,
  target: target || null,
  ...Object.fromEntries(KEEPS.map((rule) => [`keep_${rule}`, Number(counts[`keep_${rule}`])])),
});

/** @param {Record<string, any>} values */
export const scheduleOptions = (values) =>
  Object.entries(scheduleOf(values)).flatMap(([key, value]) => option(`--${key.replace("_", "-")}`, value));
