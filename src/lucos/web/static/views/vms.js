import { html, Page } from "../kit.js";
import { VmTable } from "./parts/vm-table.js";

/** @param {import("../kit.js").ViewProps} props */
export default function Vms({ query }) {
  return html`<${Page} title="VMs"><${VmTable} query=${query} /><//>`;
}
