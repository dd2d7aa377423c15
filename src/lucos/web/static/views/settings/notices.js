/** What a VM's user should act on: pending changes, and packets that the LAN filter drops. */

import { Action, Card, Command, href, html, luc, may, Note, post, shortNames } from "../../kit.js";
import { Changes } from "../parts/changes.js";

/** @param {{vm: Luc.VmRow}} props */
export function Pending({ vm: { id, state, pending = [] } }) {
  const reboot = html`<${Action}
    primary
    small
    label="Reboot to apply"
    title="Reboot ${shortNames(id)}"
    text="The guest shuts down cleanly, and boots with the new settings. A reboot from inside the guest does not apply them."
    command=${() => luc("reboot", id)}
    run=${(_, options) => post("reboot", { target: id }, options)}
  />`;
  return (
    pending.length > 0 &&
    html`<${Card} title="Pending changes" actions=${state === "running" && reboot}>
      <${Changes} label="Pending changes" changes=${pending} about=${id}
    /><//>`
  );
}

/** @param {{info: Luc.Info}} props */
export function Drops({ info: { name, drops = [] } }) {
  return (
    drops.length > 0 &&
    html`<${Note} tone="warn"
      ><div class="stack">
        <strong>The LAN filter drops packets of this VM</strong>
        ${drops.map(
          ({ text, command }) =>
            html`<p>${text}</p>
              ${may("govern") && html`<${Command} line=${command} />`}`,
        )}
        <p>
          ${may("govern") ? html`<a href=${href("vms", name, { tab: "settings" })}>Edit the NIC</a> to allow them.` : "Only an admin can allow them."}
        </p>
      </div><//
    >`
  );
}
