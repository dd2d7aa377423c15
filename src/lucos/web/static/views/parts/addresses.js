/** The NICs that a VM has now, with all their addresses. */

import { Card, html, Table } from "../../kit.js";

/** @type {Tools.Column<{network: string, mac: string, addresses: string[], gateway?: string}>[]} */
const COLUMNS = [
  { title: "Network", cell: (nic) => nic.network },
  { title: "Addresses", cell: (nic) => nic.addresses.map((each) => html`<div>${each}</div>`) },
  { title: "Gateway", wide: true, cell: (nic) => nic.gateway?.split("/")[0] },
  { title: "MAC", cell: (nic) => html`<code>${nic.mac}</code>` },
];

/** @param {{spec: Luc.VmSpec}} props */
export function Addresses({ spec: { ve, interface: own, lan, cards, leases } }) {
  const leased = Object.fromEntries(leases);
  const rows = [
    ...(own ? [{ ...own, network: `VE ${ve}`, mac: own.own_mac || own.mac }] : []),
    ...(lan ? [lan, ...cards] : cards).map((nic) => ({
      ...nic,
      network: nic.lan ? `LAN ${nic.lan}` : "disconnected",
      addresses: nic.lan
        ? [
            nic.address || `${leased[nic.mac] ?? "none yet"} (DHCP)`,
            ...(nic.extra_addresses ?? []).map((each) => `${each} (permitted)`),
          ]
        : [],
    })),
  ];
  return (
    rows.length > 0 &&
    html`<${Card} title="Addresses"><${Table} label="Addresses" rows=${rows} columns=${COLUMNS} /><//>`
  );
}
