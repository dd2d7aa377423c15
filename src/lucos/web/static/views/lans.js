/** The LANs that VMs can be on, and their state on each host. */

import { Action, Badge, count, html, luc, Page, post, useQuery } from "../kit.js";
import { LongList } from "../tools/editor/proposal.js";
import { option, words } from "../tools/forms.js";
import { Listing, rowActions } from "../tools/listing.js";
import { link } from "./parts/cells.js";

/** @type {Tools.Column<Luc.LanRow>[]} */
const COLUMNS = [
  { title: "LAN", cell: (lan) => html`<strong>${lan.name}</strong>` },
  { title: "Interface", cell: (lan) => lan.interface || (lan.managed ? "by host" : "in agent.toml") },
  { title: "VLAN", cell: (lan) => lan.vlan || "" },
  { title: "Site", wide: true, cell: (lan) => lan.site || "all" },
  { title: "Ready on", cell: readiness },
  {
    title: "VMs",
    wide: true,
    cell: ({ vms }) => (vms.length > 3 ? vms.length : vms.map((vm) => html`<div>${link("vms", vm)}</div>`)),
  },
  { title: "", cell: (lan) => rowActions(lan.managed && removal(lan)) },
];

export default function Lans() {
  const lans = useQuery("lans", {}, { everyMs: 10_000 });
  return html`<${Page}
    title="LANs"
    subtitle="The physical networks and VLANs that VMs can be on"
    actions=${html`<${Action} primary ...${ADD} />`}
  >
    <${Listing}
      label="LANs"
      query=${lans}
      columns=${COLUMNS}
      empty="No LAN yet."
      command=${luc("lan", "ls")}
    />
  <//>`;
}

/** @param {Luc.LanRow} lan */
function readiness({ hosts }) {
  const ready = hosts.filter((each) => each.state === "ready").length;
  const problems = hosts.filter((each) => each.problem || each.state !== "ready");
  return html`<${Badge} tone=${problems.length ? "warn" : "ok"}>${ready} of ${count(hosts.length, "host")}<//>
    <${LongList}
      label="Problems"
      items=${problems.map((each) => `${each.host}: ${each.problem || each.state}`)}
    />`;
}

/** @type {Tools.Action} */
const ADD = {
  needs: "govern",
  label: "Add a LAN",
  text: "If the change fails on a host, or cuts it off, all hosts roll back.",
  fields: [
    { name: "name", label: "Name", required: true, half: true },
    {
      name: "device",
      label: "Interface",
      required: true,
      half: true,
      hint: "A NIC, bond or bridge of the hosts",
    },
    { name: "vlan", label: "VLAN", type: "number", min: 1, max: 4094, placeholder: "untagged", half: true },
    { name: "site", label: "Site", placeholder: "all", half: true },
    {
      name: "hosts",
      label: "Hosts with another interface",
      pattern: "([^=\\s,]+=[^=\\s,]*([\\s,]+|$))*",
      hint: "Such as h3=eno2. With h4= that host is left out.",
    },
  ],
  command: ({ name, device, vlan, site, hosts }) =>
    luc(
      "lan",
      "add",
      name || "NAME",
      ...option("--interface", device, ...words(hosts)),
      ...option("--vlan", vlan),
      ...option("--site", site),
    ),
  run({ name, device, vlan, site, hosts }, options) {
    const others = Object.fromEntries(words(hosts).map((each) => each.split("=")));
    return post("addlan", { name, interface: device, vlan: Number(vlan), site, hosts: others }, options);
  },
};

/** @param {Luc.LanRow} lan @returns {Tools.Action} */
const removal = ({ name }) => ({
  needs: "govern",
  label: "Remove",
  title: `Remove the LAN ${name}`,
  text: "It is refused while a VM has a NIC on the LAN.",
  danger: true,
  command: () => luc("lan", "rm", name),
  run: (_, options) => post("removelan", { name }, options),
});
