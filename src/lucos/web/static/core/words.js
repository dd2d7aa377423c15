/** The API's ids and field names, as the web UI words them. Commands keep the exact ones. */

import { mib } from "./format.js";

const COMMAND_OR_DOUBLED_NAME = /\bluc .*|(?<![\w.@+-]|image )([a-z][\w-]*)\.\1(?![\w@+-]|\.\w)/g;

/** Writes `kiosk` for `kiosk.kiosk`, the VM that is named after its VE. */
export const shortNames = (text = "") => text.replace(COMMAND_OR_DOUBLED_NAME, (all, name) => name ?? all);

const SETTINGS = {
  cpu: "CPUs",
  cpu_max: "Maximum CPUs",
  memory_max_mib: "Maximum memory",
  disk_gib: "Boot disk",
  card_model: "NIC model",
  cdrom: "CDs",
  allow: "Firewall",
};
const ACRONYMS = /\b(cpu|vm|nic|lan|numa|tpm|uuid|iops|mac)(?=s?\b)/g;
const UNITS = { mibps: "MiB/s", mbps: "Mbit/s", mib: "MiB", gib: "GiB", pct: "%", s: "s" };
const UNIT = new RegExp(`_(${Object.keys(UNITS).join("|")})$`);

/** What follows a space or `devices.` is a name that the user chose. @param {string} field */
export function settingLabel(field) {
  const [key, ...names] = field.replace(/^devices\./, "device ").split(" ");
  const words = key.replace(UNIT, "").replace(".", ": ").replaceAll("_", " ");
  const label = SETTINGS[key] ?? words.replace(ACRONYMS, (word) => word.toUpperCase());
  return [label[0].toUpperCase() + label.slice(1), ...names].join(" ");
}

/** Adds the unit that ends the field's name. @param {string} field @param {string} value */
export function settingValue(field, value) {
  const unit = /^[\d.]+$/.test(value) && field.match(UNIT)?.[1];
  if (!unit) return value;
  return unit === "mib" && Number(value) % 512 === 0 ? mib(Number(value)) : `${value} ${UNITS[unit]}`;
}

const CHANGE = /(?<![\w.-])([a-z][a-z.-]*_[a-z_]+)( of [\w.-]+)?:? (\S+) -> ([^\s,;]+)/g;
const FIELD_IN_LIST = /(?<=changed (?:[\w.]+, )*)[a-z]+_[a-z_]+/g;

/** A message of the cluster, which may name VMs and changes such as `memory_mib: 96 -> 256`. */
export const readable = (text = "") =>
  shortNames(text)
    .replace(
      CHANGE,
      (_, field, subject = "", old, wanted) =>
        `${settingLabel(field)}${subject}: ${settingValue(field, old)} → ${settingValue(field, wanted)}`,
    )
    .replace(FIELD_IN_LIST, settingLabel);
