/** The forms for a VM's size, disks, availability and notes. */

import { option, words } from "../../tools/forms.js";
import { deviceCounts, deviceWords, hostResourceFields, isDeviceWord } from "../../tools/host-resources.js";
import { KEEP_TEXT, scheduleFields, scheduleOf } from "../storage/schedule.js";
import { changed, keysText } from "./edit.js";

/** @import { Form } from "./edit.js" */

const NUMBER = { type: "number", min: 1, half: true };
export const RESTARTS = {
  never: "never",
  "on-failure": "if it fails or its host is lost",
  always: "also if its guest powers off",
};

/** @param {Luc.VmSettings} vm @returns {Form} */
export function resize(vm) {
  const { dedicated_cores = false, huge_pages = "", numa_nodes = "" } = vm;
  const tuning = { dedicated_cores, huge_pages, numa_nodes };
  const devices = new Map(Object.entries(vm.devices ?? {}));
  const first = { ...tuning, devices: deviceWords([...devices]).join(" ") };
  const sizes = ({ cpu = "", memory = "", disk = "" }) =>
    changed(vm, {
      cpu: Number(cpu),
      memory_mib: Math.round(Number(memory) * 1024),
      disk_gib: Number(disk) || vm.disk_gib,
    });
  const tuned = ({ dedicated_cores = tuning.dedicated_cores, huge_pages = "", numa_nodes = "" }) =>
    changed(tuning, { dedicated_cores, huge_pages, numa_nodes });
  /** A class that the text no longer names gets 0. @param {string} text */
  function changedDevices(text) {
    const wanted = new Map([...devices.keys()].map((name) => [name, 0]));
    for (const [name, count] of deviceCounts(text)) wanted.set(name, count);
    return [...wanted].filter(([name, count]) => count !== (devices.get(name) ?? 0));
  }
  return {
    label: "Resize",
    fields: [
      { ...NUMBER, name: "cpu", label: "CPUs", value: vm.cpu, required: true },
      {
        ...NUMBER,
        name: "memory",
        label: "Memory in GiB",
        value: vm.memory_mib / 1024,
        min: 0.01,
        step: "any",
        required: true,
      },
      {
        ...NUMBER,
        name: "disk",
        label: "Boot disk in GiB",
        value: vm.disk_gib || "",
        min: vm.disk_gib || 1,
        placeholder: "as the image",
      },
      ...hostResourceFields().map((field) => ({ ...field, value: first[field.name], half: true })),
    ],
    edits(values) {
      const { dedicated_cores, huge_pages, numa_nodes } = tuned(values);
      const counts = changedDevices(values.devices);
      return {
        ...sizes(values),
        devices: counts.length ? Object.fromEntries(counts) : undefined,
        dedicated_cores,
        huge_pages: huge_pages === "" ? null : huge_pages,
        numa_nodes: numa_nodes === "" ? null : numa_nodes && Number(numa_nodes),
      };
    },
    options(values) {
      const { cpu, memory_mib, disk_gib } = sizes(values);
      const { dedicated_cores, huge_pages, numa_nodes } = tuned(values);
      const counts = words(values.devices).every(isDeviceWord) ? changedDevices(values.devices) : [];
      return [
        ...option("--cpus", cpu),
        ...option("--memory", memory_mib && `${memory_mib}m`),
        ...option("--disk", disk_gib && `${disk_gib}g`),
        ...option("--device", ...deviceWords(counts)),
        dedicated_cores !== undefined && (dedicated_cores ? "--dedicated-cores" : "--no-dedicated-cores"),
        ...option("--huge-pages", huge_pages === "" ? "off" : huge_pages),
        ...option("--numa-nodes", numa_nodes === "" ? "0" : numa_nodes),
      ];
    },
  };
}

/** @param {Luc.DataDisk} [disk] @returns {Form} */
export const dataDisk = (disk) => ({
  label: disk ? "Enlarge" : "Add a disk",
  text: !disk && "The name of an unattached data disk attaches that disk. It needs no size.",
  fields: [
    { name: "name", label: "Name", value: disk?.name, disabled: Boolean(disk), required: true, half: true },
    { ...NUMBER, name: "size", label: "Size in GiB", value: disk?.size_gib, min: disk?.size_gib || 1 },
  ],
  edits: ({ name, size }) => ({ disks: [{ name, size_gib: Number(size) || undefined }] }),
  options: ({ name, size }) =>
    size ? ["--disk", `${name || "NAME"}=${size}g`] : ["--attach-disk", name || "NAME"],
});

/** @param {Luc.VmSettings} vm @param {Luc.DataDisk} [disk] @returns {Form} */
export const changePool = (vm, disk) => ({
  label: "Pool",
  text: "The data moves in the background while the VM runs.",
  fields: [{ name: "pool", label: "Storage pool", value: disk?.pool ?? vm.pool, required: true }],
  edits: ({ pool }) => (disk ? { disks: [{ name: disk.name, pool }] } : { pool }),
  options: ({ pool }) => ["--pool", disk ? `${disk.name}=${pool}` : pool],
});

/** @param {Luc.DataDisk} disk @returns {Form} */
export const detach = ({ name }) => ({
  label: "Detach",
  text: "Unmount the disk in the guest first. Its data stays.",
  danger: true,
  edits: () => ({ disks: [{ name, remove: true }] }),
  options: () => ["--detach-disk", name],
});

/** @param {Luc.VeSettings} settings @returns {Form} */
export const restarting = ({ ve, restart }) => ({
  label: "Restart policy",
  text: `It applies to all VMs of ${ve}.`,
  fields: [{ name: "restart", label: "Restart a VM", options: Object.entries(RESTARTS), value: restart }],
  edits: ({ restart }) => ({ restart }),
  options: ({ restart }) => [`--restart=${restart}`],
});

/** @param {Luc.VeSettings} settings @param {Luc.TargetRow[]} targets @returns {Form} */
export const backingUp = ({ ve, backup }, targets) => ({
  label: "Backup schedule",
  text: `It applies to all VMs of ${ve}. ${KEEP_TEXT}`,
  fields: [
    { name: "on", label: "Back up on a schedule", type: "checkbox", value: true },
    ...scheduleFields(targets, backup ?? undefined).map((field) => ({
      ...field,
      shown: (values) => values.on,
    })),
  ],
  edits: (values) => ({ backup: values.on ? scheduleOf(values) : null }),
  options(values) {
    const schedule = scheduleOf({ ...values, weekdays: values.weekdays?.replaceAll(",", "+") });
    const keys = Object.entries(schedule).filter(([key, value]) => value || backup?.[key]);
    return ["--backup", values.on ? keysText(Object.fromEntries(keys)) : "off"];
  },
});

/** @param {Luc.VmSettings} vm @returns {Form} */
export const noting = (vm) => ({
  label: "Edit notes",
  fields: [
    {
      name: "notes",
      label: "Notes",
      type: "textarea",
      rows: 5,
      value: vm.notes,
      hint: "Viewers can read them.",
    },
  ],
  edits: ({ notes }) => ({ notes }),
  options: ({ notes }) => (notes ? ["--notes", notes] : ["--notes="]),
});

/** @param {Luc.VmSettings} vm @returns {Form} */
export const protecting = (vm) => ({
  label: vm.protected ? "Unprotect" : "Protect",
  text: "A protected VM and its disks cannot be deleted.",
  edits: () => ({ protected: !vm.protected }),
  options: () => [vm.protected ? "--no-protect" : "--protect"],
});

/** @param {Luc.VmSettings} vm @returns {Form} */
export const newImage = (vm) => ({
  label: "New image",
  text: "The VM restarts with a new boot disk. The old boot disk goes to the trash. Data disks stay.",
  fields: [
    {
      name: "image",
      label: "Image",
      value: vm.image,
      list: "images",
      required: true,
      hint: "NAME for its newest version, or NAME@VERSION",
    },
  ],
  edits: ({ image }) => (image === vm.image ? { reimage: true } : { image }),
  options: ({ image }) => (image === vm.image ? ["--reimage"] : ["--image", image]),
});
