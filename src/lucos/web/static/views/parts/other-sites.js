/** The last known state of other autonomous sites. */

import {
  allSites,
  byName,
  Card,
  count,
  duration,
  homeSite,
  href,
  html,
  identity,
  overview,
  siteHref,
  splitSite,
  State,
  toneOf,
  useStore,
} from "../../kit.js";
import { Filter } from "./window-table.js";

/** More sites get only their names. */
const TILES_MAX = 12;
const NAMES_MAX = 30;
const WORST_FIRST = ["trouble", "unreachable", "unknown", "up"];

/** All autonomous sites, this host's first. */
export function siteNames() {
  const [home, ...others] = identity.value?.sites ?? [];
  const current = overview.value.data?.other_sites?.map((site) => site.name) ?? [];
  return home ? [home, ...(current.length ? current : others.sort(byName))] : [];
}

/** @param {string} site */
export const markOf = (site) => overview.value.data?.other_sites?.find((each) => each.name === site);

/** @param {number | null} [age_s] */
export const lastSeen = (age_s) => (age_s == null ? "never" : `${duration(age_s)} ago`);

/** The state of a row. In an unreachable site, it is in the past. @param {{name: string, state: string}} props */
export function LastState({ name, state }) {
  useStore(overview);
  const isLost = markOf(splitSite(name)[0])?.state === "unreachable";
  return html`<${State} state=${isLost ? `was ${state}` : state} />`;
}

/** @param {{name: string}} props */
function LastSeen({ name }) {
  useStore(overview);
  const mark = markOf(splitSite(name)[0]);
  if (mark?.state !== "unreachable") return mark && html`<span class="muted">${lastSeen(mark.age_s)}</span>`;
  return html`<span class="badge warn" title="The site is unreachable">${lastSeen(mark.age_s)}</span>`;
}

/**
 * In a list of all sites, adds each row's site after its name, and the age after its state.
 * @template Row
 * @param {import("../../kit.js").Column<Row>[]} columns
 * @param {(row: Row) => string} nameOf
 */
export function withSites(columns, nameOf) {
  if (!allSites()) return columns;
  const [name, state, ...rest] = columns;
  const site = rest.find(({ title }) => title === "Site") ?? {
    title: "Site",
    cell: (row) => splitSite(nameOf(row))[0] || homeSite(),
  };
  const age = {
    title: "Last seen",
    wide: true,
    width: "106px",
    cell: (row) => html`<${LastSeen} name=${nameOf(row)} />`,
  };
  const details = rest.filter((each) => each !== site).map((each) => ({ ...each, wide: true }));
  return [name, { ...site, wide: false, width: "96px" }, state, age, ...details];
}

/** `autonomous` leaves out the sites that share this registry. @param {{query: Record<string, string>, autonomous?: boolean}} props */
export function SiteFilter({ query, autonomous }) {
  const { sites = [], site_tags = {} } = useStore(overview).data ?? {};
  const tags = Object.keys(site_tags)
    .sort()
    .map((tag) => [`tag:${tag}`, `Sites tagged ${tag}`]);
  const names = [...(autonomous ? [] : sites.map((site) => site.name)), ...(allSites() ? siteNames() : [])];
  const options = [...tags, ...names.filter(Boolean).map((name) => [name])];
  return (
    (options.length > 1 || query.site) &&
    html`<${Filter} name="site" all="All sites" options=${options} query=${query} />`
  );
}

/** Whether a site passes `SiteFilter`. @param {string} site */
export const isSelected = (site, selector = "") =>
  ["", site].includes(selector) ||
  Object.entries(overview.value.data?.site_tags ?? {}).some(
    ([tag, sites]) => selector === `tag:${tag}` && sites.includes(site),
  );

/** An unreachable site shows its last known VMs. @param {string} site */
export const siteAddress = (site) =>
  markOf(site)?.state === "unreachable" ? href("vms", "", { site }) : siteHref(site);

/** @param {Luc.SiteMark} site */
const contents = ({ age_s, state, hosts, vms, running }) =>
  age_s == null
    ? "no answer yet"
    : `${count(hosts, "host")} · ${running} of ${count(vms, "VM")} ${state === "unreachable" ? "ran" : "running"}`;

/** @param {Luc.SiteMark} site */
const tile = (site) =>
  html`<li key=${site.name} class="host-tile ${toneOf(site.state)}">
    <div class="row between">
      <strong><a href=${siteAddress(site.name)}>${site.name}</a></strong>
      <small><${State} state=${site.state} /></small>
    </div>
    <div><small>${contents(site)}</small></div>
    ${site.age_s != null && html`<small>seen ${lastSeen(site.age_s)}</small>`}
  </li>`;

/** @param {Luc.SiteMark[]} sites in the same state */
const line = (sites) =>
  html`<li key=${sites[0].state}>
    <span class="state ${toneOf(sites[0].state)}"
      >${sites.length} ${sites[0].state.replace("trouble", "in trouble")}</span
    >
    <div class="site-names">
      ${sites.slice(0, NAMES_MAX).map((site) => html`<a key=${site.name} href=${siteAddress(site.name)} title="${contents(site)}, seen ${lastSeen(site.age_s)}">${site.name}</a>`)}
      ${sites.length > NAMES_MAX && html`<a href=${href("sites", "", { state: sites[0].state })}>and ${sites.length - NAMES_MAX} more</a>`}
    </div>
  </li>`;

/** @param {{sites?: Luc.SiteMark[]}} props */
export function OtherSites({ sites = [] }) {
  if (!sites.length) return null;
  const groups = WORST_FIRST.map((state) => sites.filter((site) => site.state === state));
  const few = sites.length <= TILES_MAX;
  return html`<${Card} title="Other sites" actions=${html`<a href="#/sites">All sites</a>`}>
    <ul class=${few ? "host-tiles named" : "feed site-groups"} aria-label="Other sites">
      ${few ? sites.map(tile) : groups.filter((group) => group.length).map(line)}
    </ul>
  <//>`;
}
