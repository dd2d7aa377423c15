/** The forms for a VM's NICs, published ports and firewall. */

import { may } from "../../kit.js";
import { option, words } from "../../tools/forms.js";
import { changed, keysText } from "./edit.js";

/** @import { Form } from "./edit.js" */
/** A number names a NIC only in one `revision` of the VE. @typedef {Luc.LanLink & {number: number, revision: string}} Nic */

/** @param {string[]} lans @param {Partial<Nic>} nic @returns {Form} */
export function nicForm(lans, nic = {}) {
  const { number = 0, revision, filter = true } = nic;
  const keys = (values) =>
    changed(
      { ...nic, filter },
      { ...values, extra_addresses: words(values.extra_addresses), vlans: words(values.vlans) },
    );
  const shown = () => may("govern");
  return {
    label: number ? "Edit NIC" : "Add a NIC",
    revision,
    fields: [
      {
        name: "lan",
        label: "LAN",
        value: nic.lan,
        half: true,
        required: !number,
        options: [...new Set([...lans, ...words(nic.lan ?? "")]), ["", "none"]],
        hint: !lans.length && "No LAN is available. An admin adds and grants LANs.",
      },
      { name: "mac", label: "MAC", value: nic.mac, half: true, placeholder: "automatic" },
      {
        name: "address",
        label: "Address",
        value: nic.address,
        half: true,
        placeholder: "DHCP",
        hint: "Such as 192.0.2.50/24",
      },
      { name: "gateway", label: "Gateway", value: nic.gateway, half: true },
      {
        name: "extra_addresses",
        label: "Further addresses",
        value: nic.extra_addresses?.join(" "),
        half: true,
        shown,
        hint: "Addresses or prefixes that it may use",
      },
      {
        name: "vlans",
        label: "VLAN trunk",
        value: nic.vlans?.join(" "),
        half: true,
        shown,
        hint: "Such as 10 20-29",
      },
      {
        name: "filter",
        label: "Filter its packets",
        type: "checkbox",
        value: filter,
        shown,
        hint: "Without the filter it can be a router or DHCP server, and can pose as any machine on the LAN.",
      },
    ],
    edits: (values) => ({ nics: [{ number, ...keys(values) }] }),
    options: (values) =>
      number
        ? option("--nic", keysText(keys(values)) && `${number},${keysText(keys(values))}`)
        : ["--add-nic", keysText(keys(values)) || "LAN"],
  };
}

/** @param {Nic} nic @returns {Form} */
export const nicRemoval = ({ number, revision }) => ({
  label: "Remove NIC",
  danger: true,
  revision,
  edits: () => ({ nics: [{ number, remove: true }] }),
  options: () => ["--remove-nic", number],
});

/** @param {Record<string, any>} entry */
export const portText = ({ address, port, at, protocol }) =>
  [address, port || "PORT", at].filter(Boolean).join(":") + (protocol === "udp" ? "/udp" : "");

const PORT = { type: "number", min: 1, max: 65535, half: true };

/** @type {Form} */
export const PUBLISH = {
  label: "Publish a port",
  fields: [
    { ...PORT, name: "port", label: "Port", required: true },
    { ...PORT, name: "at", label: "Port in the guest", placeholder: "the same" },
    { name: "protocol", label: "Protocol", options: ["tcp", "udp"], half: true },
    { name: "address", label: "Floating IP", placeholder: "none: at every host", half: true },
    { name: "ipv6", label: "Also by IPv6", type: "checkbox" },
  ],
  edits: ({ port, at, ...rest }) => ({ ports: [{ ...rest, port: Number(port), at: Number(at || port) }] }),
  options: (values) => ["--publish", portText(values) + (values.ipv6 ? ",ipv6=true" : "")],
};

/** @param {Luc.Publish} entry @returns {Form} */
export const unpublish = ({ port, protocol, address }) => ({
  label: "Unpublish",
  danger: true,
  edits: () => ({ ports: [{ port, protocol, address, remove: true }] }),
  options: () => ["--unpublish", portText({ port, protocol, address })],
});

/** @param {Luc.VmSettings} vm @returns {Form} */
export function firewall({ allow }) {
  const rulesOf = (values) =>
    values.rules
      .split("\n")
      .map((rule) => rule.trim())
      .filter(Boolean);
  const added = (values) => rulesOf(values).filter((rule) => !allow?.includes(rule));
  const removed = (values) => allow?.filter((rule) => !rulesOf(values).includes(rule)) ?? [];
  return {
    label: "Edit firewall",
    danger: true,
    fields: [
      { name: "on", label: "Block all that no rule allows", type: "checkbox", value: true },
      {
        name: "rules",
        label: "Rules",
        type: "textarea",
        rows: 4,
        value: allow?.join("\n"),
        required: !allow,
        shown: (values) => values.on,
        hint: "One a line: tcp/443, tcp/22 from 192.0.2.0/24, or udp/8000-8100 from ve:shop",
      },
    ],
    edits: (values) =>
      values.on ? { allow_add: added(values), allow_remove: removed(values) } : { allow: null },
    options: (values) =>
      values.on
        ? [...option("--allow", ...added(values)), ...option("--disallow", ...removed(values))]
        : ["--no-firewall"],
  };
}
