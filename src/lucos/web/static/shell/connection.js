/** Which host answers, and whether another could take over. */

import { checkSpares, connected, spares } from "../core/failover.js";
import { Badge, count, Dialog, Facts, host, html, Note, useState, useStore } from "../kit.js";

export function ConnectionNote() {
  const [answers, others] = [useStore(connected), useStore(spares)];
  const [explained, setExplained] = useState(false);
  const [hidden, setHidden] = useState(false);
  if (!answers) {
    return html`<div class="note bad" role="alert">
      No host answers, so what you see may be old. The web UI keeps trying, and keeps what you have typed.
    </div>`;
  }
  if (hidden || !others.length || others.some((each) => each.ready)) return null;
  return html`<${Note} tone="warn">
    <div class="row">
      <span
        >No web UI failover from ${host.value.node}: your browser does not trust or reach the other
        hosts.</span
      >
      <button class="small" onClick=${() => setExplained(true)}>What to do</button>
      <button class="small" onClick=${() => setHidden(true)}>Hide</button>
    </div>
    ${explained && html`<${Spares} onClose=${() => setExplained(false)} />`}
  <//>`;
}

export function Connection() {
  const [{ node }, answers] = [useStore(host), useStore(connected)];
  const ready = useStore(spares).filter((each) => each.ready).length;
  const [open, setOpen] = useState(false);
  return html`<button class="quiet connection" aria-live="polite" onClick=${() => setOpen(true)}>
      <span class="state ${answers ? "ok" : "bad"}"
        >${answers ? `Connected to ${node || location.hostname}` : "Not connected"}</span
      >
      ${answers && ready > 0 && html`<small>${count(ready, "host")} can take over</small>`}
    </button>
    ${open && html`<${Spares} onClose=${() => setOpen(false)} />`}`;
}

/** @param {{onClose: () => void}} props */
function Spares({ onClose }) {
  const rows = useStore(spares).map(({ node, url, ready }) => [
    node,
    html`<div class="row">
      <a href=${url} target="_blank">${url}</a
      ><${Badge} tone=${ready ? "ok" : "warn"}>${ready ? "ready" : "not trusted, or down"}<//>
    </div>`,
  ]);
  return html`<${Dialog} title="If this host fails" onClose=${onClose}>
    <p>The web UI fails over to another host, if your browser reaches it and trusts its certificate.</p>
    ${rows.length ? html`<${Facts} rows=${rows} />` : html`<p>From this address, the web UI knows no other host.</p>`}
    <p>
      Open each address once, and accept its certificate. Or import the output of luc web ca into your browser
      as a CA. That file is valid only for the current hosts.
    </p>
    <div class="row end">
      <button onClick=${checkSpares}>Check again</button><button onClick=${onClose}>Close</button>
    </div>
  <//>`;
}
