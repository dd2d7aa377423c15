/** Migrates a VM to another host, or a VM or a VE to another site. */

import {
  Action,
  homeSite,
  html,
  luc,
  otherSite,
  overview,
  post,
  shortNames,
  siteHref,
  useStore,
} from "../../kit.js";
import { siteNames } from "./other-sites.js";

/** Only a running VM has a `node`, and can migrate within its site. @param {{name: string, node?: string}} props */
export function Migrate({ name, node }) {
  const hosts = useStore(overview).data?.hosts.filter(
    (host) => host.status === "alive" && !host.draining && !host.witness && host.name !== node,
  );
  const [here, address] = [otherSite || homeSite(), location.hash];
  const sites = siteNames().filter((site) => site !== here);
  if (!node && !sites.length) return null;
  const fields = [
    {
      name: "site",
      label: "To site",
      options: [["", node ? `within ${here}` : "Choose a site"], ...sites],
      required: !node,
      hint: "Its disks move with it. 100 GiB take about 13 hours at 20 Mbit/s.",
      shown: () => sites.length,
    },
    {
      name: "host",
      label: "To host",
      list: "destinations",
      hint: "If you name none, the cluster chooses.",
      shown: ({ site }) => node && !site,
    },
  ];
  return html`<datalist id="destinations">
      ${hosts?.map((host) => html`<option value=${host.name} />`)}
    </datalist>
    <${Action}
      needs="govern"
      label="Migrate"
      title="Migrate ${shortNames(name)}"
      text=${node ? `The VM keeps running while it leaves ${node}.` : "VMs that run keep running meanwhile."}
      fields=${fields}
      command=${({ site, host }) => luc("migrate", name, site || host)}
      run=${({ site, host }, options) => post("migrate", { vm: name, node: site || host }, options)}
      onDone=${(_, { site }) => site && location.hash === address && location.assign(siteHref(site, address))}
    />`;
}
