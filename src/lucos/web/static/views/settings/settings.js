/** What the VE file wants for one VM, with a form for each setting. */

import { Card, Facts, html, Loaded, mib, seesAll, Table, useQuery } from "../../kit.js";
import { hostResourceRows } from "../../tools/host-resources.js";
import { rowActions } from "../../tools/listing.js";
import { scheduleText } from "../storage/schedule.js";
import { editing } from "./edit.js";
import {
  backingUp,
  changePool,
  dataDisk,
  detach,
  newImage,
  noting,
  protecting,
  resize,
  restarting,
  RESTARTS,
} from "./machine-forms.js";
import { firewall, nicForm, nicRemoval, portText, PUBLISH, unpublish } from "./network-forms.js";

/** @param {number} [size_gib] */
const diskSize = (size_gib) => (size_gib ? mib(size_gib * 1024) : "as its image");

/** @param {Luc.LanLink} nic */
const filterText = ({ filter = true, extra_addresses = [], vlans = [] }) =>
  [filter ? "on" : "off", ...extra_addresses, ...vlans.map((each) => `VLAN ${each}`)].join(", ");

/** An owner's LANs are in its quota. Undefined until they are known. @param {string} owner */
function useLanNames(owner) {
  const lans = useQuery("lans", seesAll() ? {} : null, { everyMs: 0 });
  const quotas = useQuery("quotas", seesAll() ? null : {}, { everyMs: 0 });
  if (lans.loading || quotas.loading) return undefined;
  return lans.data?.map((lan) => lan.name) ?? quotas.data?.find((quota) => quota.owner === owner)?.lans ?? [];
}

/** @param {{vm: Luc.VmRow}} props */
export function Settings({ vm: { id, owner } }) {
  const query = useQuery("getsettings", { target: id });
  const targets = useQuery("targets", {}, { everyMs: 0 });
  const images = useQuery("images", {}, { everyMs: 0 }).data?.images.filter(({ about }) => !about.cd);
  const lans = useLanNames(owner);
  /** @param {import("./edit.js").Form[]} forms */
  const buttons = (...forms) => rowActions(...forms.map((form) => editing(id, form)));
  const nicEdit = (nic) => ({ ...nicForm(lans ?? [], nic), disabled: !lans });
  const facts = (title, forms, rows) =>
    html`<${Card} title=${title} actions=${buttons(...forms)}><${Facts} rows=${rows} /><//>`;
  const list = (title, form, rows, columns) =>
    html`<${Card} title=${title} actions=${buttons(form)}>
      ${rows.length ? html`<${Table} label=${title} rows=${rows} columns=${columns} />` : html`<p class="muted">None.</p>`}<//
    >`;

  /** @param {Luc.VeSettings} settings */
  function content(settings) {
    const { revision, restart, backup } = settings;
    const [vm] = settings.vms;
    const nics = vm.nics.map((nic, index) => ({ ...nic, number: index + 1, revision }));
    return html`<div class="columns settings">
        ${facts(
          "Size",
          [resize(vm), changePool(vm), newImage(vm)],
          [
            ["CPUs", vm.cpu],
            ["Memory", mib(vm.memory_mib)],
            ["Boot disk", diskSize(vm.disk_gib)],
            ["Image", vm.image],
            ["Pool", vm.pool],
            ...hostResourceRows(Object.entries(vm.devices ?? {}), vm),
          ],
        )}
        ${list("Data disks", dataDisk(), vm.disks, [
          { title: "Disk", cell: (disk) => disk.name },
          { title: "Size", cell: (disk) => diskSize(disk.size_gib) },
          { title: "Pool", wide: true, cell: (disk) => disk.pool ?? vm.pool },
          { title: "", cell: (disk) => buttons(dataDisk(disk), changePool(vm, disk), detach(disk)) },
        ])}
      </div>
      ${list("NICs on LANs", nicEdit(), nics, [
        { title: "NIC", wide: true, cell: (nic) => nic.number },
        { title: "LAN", cell: (nic) => nic.lan || "disconnected" },
        { title: "Address", cell: (nic) => nic.address || "DHCP" },
        { title: "MAC", wide: true, cell: (nic) => html`<code>${nic.mac}</code>` },
        { title: "Filter", wide: true, cell: filterText },
        { title: "", cell: (nic) => buttons(nicEdit(nic), nicRemoval(nic)) },
      ])}
      <div class="columns settings">
        ${list("Published ports", PUBLISH, vm.ports, [
          { title: "Port", cell: (entry) => portText({ ...entry, at: "" }) },
          { title: "In the guest", cell: (entry) => entry.at },
          { title: "", cell: (entry) => buttons(unpublish(entry)) },
        ])}
        ${facts("Firewall", [firewall(vm)], [["Allows", vm.allow ? vm.allow.join("\n") || "nothing" : "everything"]])}
        ${facts(
          "Availability",
          [restarting(settings), { ...backingUp(settings, targets.data ?? []), disabled: targets.loading }],
          [
            ["Restart", RESTARTS[restart]],
            ["Backup", backup ? scheduleText(backup) : "no schedule of its own"],
          ],
        )}
        ${facts(
          "Notes and protection",
          [noting(vm), protecting(vm)],
          [
            ["Protected", vm.protected ? "yes" : "no"],
            ["Notes", vm.notes],
          ],
        )}
      </div>`;
  }
  return html`<${Loaded} query=${query}>${content}<//>
    <datalist id="images">${images?.map(({ name }) => html`<option value=${name} />`)}</datalist>`;
}
