/** Sites, their hosts, and the VMs on each. */

import { Badge, Card, count, href, html, number, shortNames, State, toneOf } from "../../kit.js";
import { cpuMeter, hostState, isAsleep, link, memoryMeter, witnessLabel } from "./cells.js";

/** VM names are shown only up to this number of VMs. */
const NAMED_MAX = 40;
const KEY = [
  ["ok", "a running VM"],
  ["busy", "moving"],
  ["busy arriving", "arriving"],
  ["warn", "paused or unknown"],
  ["bad", "stuck"],
];

/** @param {{data: Luc.LucOverview, only?: string}} props */
export function SiteMap({ data, only }) {
  const sites = data.sites.filter((site) => !only || site.name === only);
  return html`${sites.map((site) => html`<${Site} key=${site.name} site=${site} data=${data} />`)}
    <div class="row marks-key">
      ${KEY.map(([look, text]) => html`<small><i class="mark ${look}"></i>${text}</small>`)}
      ${!only && data.sites_total > sites.length && html`<a href="#/hosts">${count(data.sites_total - sites.length, "more site")}</a>`}
    </div>`;
}

/** @param {{site: Luc.Totals, data: Luc.LucOverview}} props */
function Site({ site, data }) {
  const hosts = data.hosts.filter((host) => host.site === site.name);
  const ownVms = data.sites.reduce((sum, each) => sum + each.vms, 0);
  const title = html`<span class="row">
    <a href=${href("overview", "", { site: site.name })}>Site ${site.name}</a>
    <small>${count(site.hosts, "host")} · ${count(site.vms, "VM")}</small>
    ${site.hosts_down > 0 && html`<${Badge} tone="bad">${site.hosts_down} down<//>`}
    ${site.hosts_asleep > 0 && html`<${Badge}>${site.hosts_asleep} asleep<//>`}
  </span>`;
  return html`<${Card}
    title=${title}
    actions=${html`<div class="site-load">${cpuMeter(site)}${memoryMeter(site)}</div>`}
  >
    ${hosts.length > 0 && html`<div class="host-tiles ${ownVms <= NAMED_MAX ? "named" : ""}">${hosts.map((host) => html`<${HostTile} key=${host.name} host=${host} data=${data} />`)}</div>`}
    ${site.hosts > hosts.length && html`<a href=${href("hosts", "", { site: site.name })}>All ${count(site.hosts, "host")}</a>`}
  <//>`;
}

/** @param {{host: Luc.NodeRow, data: Luc.LucOverview}} props */
function HostTile({ host, data }) {
  const [state, vms] = [hostState(host), Object.hasOwn(data.vms, host.name) ? data.vms[host.name] : []];
  const arriving = data.moves.filter((move) => move.state === "moving" && move.destination === host.name);
  // The keyboard and screen readers reach these VMs through their host.
  const mark = (id, look, text) =>
    html`<a key=${id} tabindex="-1" href=${href("vms", id)} title="${id}: ${text}"
      ><i class="mark ${look}"></i><span>${shortNames(id)}</span></a
    >`;
  return html`<div class="host-tile ${isAsleep(host) ? "asleep" : toneOf(state)}">
    <div class="row between">
      <strong>${link("hosts", host.name)}</strong>
      <small
        >${state === "alive" ? !host.witness && count(host.vms, "VM") : html`<${State} state=${state} />`}</small
      >
    </div>
    ${witnessLabel(host) || (!isAsleep(host) && html`${cpuMeter(host)}${memoryMeter(host)}`)}
    <div class="marks" aria-hidden="true">
      ${vms.map((vm) => (vm.migrating_to ? mark(vm.id, "busy", `moves to ${vm.migrating_to}`) : mark(vm.id, toneOf(vm.state), `${vm.state}, wants ${number(vm.cpu_demand_pct)}% of a core`)))}
      ${arriving.map((move) => mark(move.vm, "busy arriving", `comes from ${move.source}`))}
      ${vms.length > 0 && host.vms > vms.length && html`<small>+${host.vms - vms.length}</small>`}
    </div>
  </div>`;
}
