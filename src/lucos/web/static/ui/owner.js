import { html } from "../core/preact.js";
import { refresh } from "../core/queries.js";
import { chosenOwner, identity, seesAll } from "../core/session.js";
import { useStore } from "../core/store.js";
import { Field } from "./field.js";

/** A group member's choice of the owner for all views. @param {{label: string, unchosen: string}} props */
export function OwnerChoice({ label, unchosen }) {
  const [me, value] = [useStore(identity), useStore(chosenOwner)];
  if (!me?.groups || seesAll()) return null;
  /** @param {string} owner */
  function choose(owner) {
    chosenOwner.set(owner);
    refresh();
  }
  return html`<${Field}
    label=${label}
    options=${[["", unchosen], me.name, ...me.groups]}
    value=${value}
    onValue=${choose}
  />`;
}
