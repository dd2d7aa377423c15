/** Rename, clone and template. */

import { go, href, html, luc, Note, post, route, shortNames } from "../../kit.js";
import { LongList } from "../../tools/editor/proposal.js";
import { option } from "../../tools/forms.js";
import { Changes } from "../parts/changes.js";

/** @param {string} target */
const ownName = (target) => target.split(".").at(-1);

/** Without `to`, it asks for the name. @param {string} target @param {string} [to] @returns {Tools.Action} */
export const renaming = (target, to) => ({
  label: "Rename",
  title: `Rename ${shortNames(target)}`,
  text: "Its disks, checkpoints, backups, addresses and ssh host keys stay with it.",
  fields: to ? [] : [{ name: "name", label: "New name", value: ownName(target), required: true }],
  command: ({ name = to }) => luc("rename", target, name || "NAME"),
  async review({ name = to }, options) {
    const found = await post("rename", { target, name, dry_run: true }, options);
    const changes = Object.entries({ [found.old]: found.new, ...found.vms }).map(([old, name]) => ({
      field: old.includes(".") ? "VM" : "VE",
      old: shortNames(old),
      new: shortNames(name),
    }));
    return {
      value: found.restarts.length > 0,
      content: html`<${Changes} changes=${changes} />
        ${found.restarts.length > 0 && html`<${Note} tone="warn">These VMs shut down now, and start again: <${LongList} label="Restarts" items=${found.restarts} show=${shortNames} /><//>`}
        ${found.notes.map((note) => html`<${Note} tone="warn">After the rename, ${note}.<//>`)}
        ${found.references.length > 0 && html`<p>References to it change in ${found.references.join(", ")}.</p>`}`,
    };
  },
  async run({ name = to }, options, restart) {
    const renamed = await post("rename", { target, name, restart }, options);
    const { view, name: shown, query } = route.value;
    if (shown === target) go(href(view, renamed.vms[target] ?? renamed.new, query));
    return renamed.outcomes;
  },
});

/** @param {string} target @returns {Tools.Action} */
export function cloning(target) {
  /** @type {string[]} */
  let notes = [];
  return {
    label: "Clone",
    title: `Clone ${shortNames(target)}`,
    text: "The clone is a new VE with its own identity. The original keeps running.",
    fields: [
      { name: "name", label: "Name of the clone", value: `${ownName(target)}-copy`, required: true },
      {
        name: "address",
        label: "LAN address",
        placeholder: "DHCP",
        hint: "Such as 192.0.2.51/24",
        half: true,
      },
      { name: "gateway", label: "Gateway", placeholder: "as the original", half: true },
      { name: "off", label: "Leave it stopped", type: "checkbox" },
    ],
    command: ({ name, address, gateway, off }) =>
      luc(
        "clone",
        target,
        name || "NAME",
        ...option("--address", address),
        ...option("--gateway", gateway),
        off && "--no-start",
      ),
    async run({ off, ...values }, options) {
      const cloned = await post("clone", { target, ...values, start: off ? false : null }, options);
      notes = cloned.notes;
      if (route.value.name === target)
        go(cloned.vms.length === 1 ? href("vms", cloned.vms[0].vm) : href("ves", cloned.ve));
      return cloned.vms;
    },
    outcome: (_, { name }) =>
      html`<p>${name} is a clone of ${shortNames(target)}.</p>
        <${LongList} label="Notes" items=${notes} />`,
  };
}

/** @param {string} vm @returns {Tools.Action} */
export const templating = (vm) => ({
  label: "Make a template",
  title: `Make a template of ${shortNames(vm)}`,
  text: "A template is an image with this VM's boot disk, hardware and size. The VM stays as it is.",
  fields: [{ name: "image", label: "Name of the template", value: `${ownName(vm)}-base`, required: true }],
  command: ({ image }) => luc("template", vm, image || "NAME"),
  run: ({ image }, options) => post("createtemplate", { vm, image }, options),
  outcome: ({ image, notes }) =>
    html`<p>New VM now offers the image ${image}.</p>
      <${LongList} label="Notes" items=${notes} />`,
});
