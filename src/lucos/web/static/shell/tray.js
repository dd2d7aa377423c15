/** Work under way, and how it has ended. A failure stays until it is dismissed. */

import { dismiss, tasks } from "../core/tasks.js";
import { Action, ErrorNote, html, luc, post, readable, State, useStore } from "../kit.js";

export function Tray() {
  return html`<aside class="tray" aria-label="Your actions" aria-live="polite">
    ${useStore(tasks).map((task) => html`<${Task} key=${task} task=${task} />`)}
  </aside>`;
}

/** @param {{task: import("../core/tasks.js").Task}} props */
function Task({ task }) {
  const running = task.state === "running";
  return html`<div class="task">
    <div class="row between">
      <strong title=${task.command}>${task.title}</strong>
      ${running ? html`<span class="state busy">working</span>` : html`<${State} state=${task.state} />`}
      ${
        running &&
        task.operation &&
        html`<${Action}
          small
          label="Abort"
          title="Abort: ${task.title}"
          text="A migration or a drain is aborted. Other work stops after its current step."
          command=${() => luc("operation", "cancel", task.operation)}
          run=${() => post("canceloperation", { id: task.operation })}
        />`
      }
      ${!running && html`<button class="small quiet" aria-label="Dismiss" onClick=${() => dismiss(task)}>×</button>`}
    </div>
    ${running && task.progress && html`<small>${readable(task.progress)}</small>`}
    ${task.notes.map((note) => html`<small>${readable(note)}</small>`)}
    <${ErrorNote} error=${task.error} />
  </div>`;
}
