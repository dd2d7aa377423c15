/** How far a rollout has come. */

import { html, number, toneOf } from "../../kit.js";

/** In the order of the progress bar. An unreachable site has not failed. @type {Record<string, string>} */
export const SITE_TONES = {
  done: "ok",
  applying: "busy",
  failed: "bad",
  blocked: "warn",
  unreachable: "warn",
  fetching: "busy",
  scheduled: "idle",
  waiting: "idle",
  left: "idle",
};

/** @param {Luc.RolloutRow} rollout */
export function rolloutState({ state, undone }) {
  const text = (undone && { running: "undoing", done: "undone" }[state]) || state;
  return html`<span class="state ${state === "running" ? "busy" : toneOf(state)}">${text}</span>`;
}

/** @param {{counts: Record<string, number>}} props */
export function Progress({ counts }) {
  const states = Object.keys(SITE_TONES).filter((state) => counts[state]);
  return html`<div class="progress">
    <div>
      ${states.map((state) => html`<i class=${SITE_TONES[state]} style=${{ flexGrow: counts[state] }} />`)}
    </div>
    <small
      >${states.map((state) => `${number(counts[state])} ${state}`).join(", ") || "no site matches"}</small
    >
  </div>`;
}
