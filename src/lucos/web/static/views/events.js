import { Command, html, Page } from "../kit.js";
import { EventTable } from "./parts/event-table.js";

/** @param {import("../kit.js").ViewProps} props */
export default function Events({ query }) {
  return html`<${Page} title="Events" actions=${html`<${Command} line="luc events --follow" />`}
    ><${EventTable} query=${query}
  /><//>`;
}
