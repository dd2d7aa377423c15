// The VE file and the command for which the form of a new VM stands.

import { luc } from "../kit.js";
import { option, words } from "./forms.js";
import { deviceCounts } from "./host-resources.js";

export const BLANK = {
  name: "",
  image: "",
  cpu: "",
  memory_gib: "",
  disk_gib: "",
  pool: "",
  devices: "",
  dedicated_cores: false,
  huge_pages: "",
  numa_nodes: "",
  user: "",
  ssh_keys: "",
  restart: true,
  publish: "",
  lan: "",
  tags: "",
};

/** @typedef {typeof BLANK & {cd: boolean, uplink: boolean, password: string}} NewVm */
/** @typedef {[title: string, fields: Record<string, unknown>]} TomlTable */

/** @param {NewVm} vm */
export function fileOf(vm) {
  const { name, image, cd, lan } = vm;
  const ports = words(vm.publish);
  const ssh_keys = vm.ssh_keys
    .split("\n")
    .map((key) => key.trim())
    .filter(Boolean);
  const size = { cpu: Number(vm.cpu), memory_mib: memoryMib(vm), disk_gib: Number(vm.disk_gib) };
  const fromHost = {
    ...Object.fromEntries([...deviceCounts(vm.devices)].map(([name, count]) => [`devices.${name}`, count])),
    dedicated_cores: vm.dedicated_cores || "",
    huge_pages: vm.huge_pages,
    numa_nodes: Number(vm.numa_nodes),
  };
  /** @type {TomlTable[]} */
  const tables = [
    ["[ve]", { name, image: cd ? "" : image, tags: words(vm.tags) }],
    ["[[vm]]", { name, ...size, ...fromHost, pool: vm.pool, lan, cdrom: cd ? image : "" }],
    ["[network]", ports.length || !lan ? { uplink: vm.uplink } : {}],
    ...ports.map((port) => published(port, name)),
    ["[reliability]", { restart: vm.restart ? "on-failure" : "" }],
    [
      "[cloud-init]",
      cd ? {} : { user: vm.user, ssh_keys, user_data: vm.password && firstPassword(vm.password) },
    ],
  ];
  return tables.map(tomlOf).filter(Boolean).join("\n");
}

/** @param {NewVm} vm */
export function commandOf(vm, site = "") {
  const where = option("--site", site);
  if (vm.cd || vm.password || vm.user) return luc(...where, "run", `${vm.name}.luc`);
  return luc(
    ...where,
    "launch",
    vm.image,
    vm.name,
    ...option("--cpus", vm.cpu),
    ...option("--memory", vm.memory_gib && `${memoryMib(vm)}m`),
    ...option("--disk", vm.disk_gib && `${vm.disk_gib}g`),
    ...option("--pool", vm.pool),
    ...option("--device", ...words(vm.devices)),
    vm.dedicated_cores && "--dedicated-cores",
    ...option("--huge-pages", vm.huge_pages),
    ...option("--numa-nodes", vm.numa_nodes),
    ...option("--publish", ...words(vm.publish)),
    ...option("--lan", vm.lan),
    ...option("--tag", ...words(vm.tags)),
    vm.restart && "--restart",
  );
}

/** @param {NewVm} vm */
const memoryMib = (vm) => Math.ceil(Number(vm.memory_gib) * 1024);

/** It stands in the VE file, so it is good for one login, and not by ssh. @param {string} password */
const firstPassword = (password) =>
  `#cloud-config\npassword: ${JSON.stringify(password)}\nchpasswd: {expire: true}\nssh_pwauth: false\n`;

/** @param {string} text @param {string} vm @returns {TomlTable} */
function published(text, vm) {
  const [, port, to = port, protocol] = /^(\d+)(?::(\d+))?(?:\/(tcp|udp))?$/.exec(text.toLowerCase()) ?? [];
  if (!Number(port)) throw new Error(`${text} is not a port: write 443, 443:8443 or 53/udp`);
  return ["[[publish]]", { port: Number(port), to: `${vm}:${to}`, protocol }];
}

/** Empty fields and tables are left out. TOML writes values as JSON does. @param {TomlTable} table */
function tomlOf([title, fields]) {
  const lines = Object.entries(fields)
    .filter(([, value]) => (Array.isArray(value) ? value.length : value || value === false))
    .map(([key, value]) => `${key} = ${JSON.stringify(value)}\n`);
  return lines.length ? `${title}\n${lines.join("")}` : "";
}
