/** The cluster at a glance. */

import {
  allSites,
  Badge,
  Card,
  count,
  duration,
  href,
  html,
  Loaded,
  may,
  mib,
  Note,
  number,
  overview,
  Page,
  percent,
  readable,
  seesAll,
  splitSite,
  useQuery,
  useStore,
} from "../kit.js";
import { Figures, hostLink, link, sourcesText, watts } from "./parts/cells.js";
import { Moves } from "./parts/moves.js";
import { OtherSites, siteAddress } from "./parts/other-sites.js";
import { LoadPlots } from "./parts/plots.js";
import { SiteMap } from "./parts/site-map.js";
import { VmTable } from "./parts/vm-table.js";

const OLD_S = 10;

/** @param {import("../kit.js").ViewProps} props */
export default function Overview({ query }) {
  const { site } = query;
  const whole = useStore(overview);
  const ofSite = useQuery("overview", site ? { site, all_sites: allSites() } : null, { everyMs: 1000 });

  /** @param {Luc.LucOverview} data */
  function content(data) {
    const news = html`<${Concerns} data=${data} /><${Moves} />`;
    if (!seesAll())
      return html`<${VmTable} query=${query} />
        <div class="columns">${news}</div>`;
    const isNew = data.complete && !data.ves && !data.totals.vms && may("operate");
    return html`<${Totals} data=${data} />
      ${isNew && html`<${Note} tone="busy">The cluster is ready. <a href="#/new">Start the first VM.</a><//>`}
      <div class="overview">
        <div class="stack">
          <${SiteMap}
            data=${data}
            only=${site}
          />${!site && html`<${OtherSites} sites=${data.other_sites} />`}<${LoadPlots} span=${query.span} />
        </div>
        <div class="stack">${news}</div>
      </div>`;
  }
  return html`<${Page}
    title="Overview"
    crumb=${site && ["All sites", "#/overview"]}
    actions=${whole.data && !whole.error && verdict(whole.data)}
  >
    <${Loaded} query=${site ? ofSite : whole}>${content}<//>
  <//>`;
}

/** @param {Luc.LucOverview} data */
function verdict({ complete, concerns_total: total, age_s }) {
  if (!complete) return html`<span class="state busy">Asking the hosts…</span>`;
  return html`${age_s > OLD_S && html`<small>as of ${duration(age_s)} ago</small>`}
    <span class="state ${total ? "warn" : "ok"}"
      >${total ? `${count(total, "thing")} to look at` : "All is well"}</span
    >`;
}

/** @param {{data: Luc.LucOverview}} props */
function Totals({ data: { totals, states, sites_total, ves, other_sites = [] } }) {
  const lost = other_sites.filter((site) => site.state === "unreachable");
  const unseen = lost.reduce((sum, site) => sum + site.running, 0);
  const busiest = (sort) => href("hosts", "", { sort, descending: "true" });
  const asleep = totals.hosts_asleep ?? 0;
  const figures = [
    [
      "Hosts up",
      `${number(totals.hosts - totals.hosts_down - asleep)} of ${number(totals.hosts)}`,
      `in ${count(sites_total + other_sites.length, "site")}${lost.length ? `, ${lost.length} unreachable` : ""}${asleep ? `, ${number(asleep)} asleep` : ""}`,
      "#/hosts",
    ],
    [
      "VMs running",
      `${number((states.running ?? 0) - unseen)} of ${number(totals.vms)}`,
      unseen ? `${number(unseen)} ran in unreachable sites` : `in ${count(ves, "VE")}`,
      "#/vms",
    ],
    [
      "CPU demand",
      percent(totals.cpu_demand_pct, totals.cpu_capacity_pct),
      `of ${count(totals.cpu_capacity_pct / 100, "core")}`,
      busiest("cpu"),
    ],
    [
      "Memory allocated",
      percent(totals.memory_used_mib, totals.memory_capacity_mib),
      `of ${mib(totals.memory_capacity_mib)}`,
      busiest("memory"),
    ],
  ];
  if (totals.watts)
    figures.push(["Power (awake)", watts(totals.watts), sourcesText(totals.watts_sources), "#/energy"]);
  return html`<${Figures} figures=${figures} />`;
}

/** @param {string} kind @param {string} subject */
function subjectLink(kind, subject) {
  if (["registry", "degraded"].includes(kind)) return subject;
  if (["site", "unreachable"].includes(kind)) return html`<a href=${siteAddress(subject)}>${subject}</a>`;
  if (kind === "sites") return html`<a href="#/sites?state=unreachable">${subject}</a>`;
  if (kind === "rollout") return link("rollouts", subject);
  const [site] = splitSite(subject);
  return html`${kind === "host" ? hostLink(subject) : link("vms", subject)}${site && ` in ${site}`}`;
}

/** @param {{data: Luc.LucOverview}} props */
function Concerns({ data: { concerns, concerns_total } }) {
  if (!concerns.length) return null;
  const items = concerns.map(
    ({ kind, subject, text }) =>
      html`<li>
        <div class="row between">
          <strong>${subjectLink(kind, subject)}</strong>
          <${Badge} tone=${["registry", "rollout"].includes(kind) ? "bad" : "warn"}
            >${{ risk: "degraded", vm: "VM", sites: "unreachable" }[kind] ?? kind}<//
          >
        </div>
        <p>${readable(text)}</p>
      </li>`,
  );
  return html`<${Card} title="Needs attention">
    <ul class="feed concerns" aria-label="Needs attention">
      ${items}
    </ul>
    ${
      concerns_total > items.length &&
      html`<small class="row">
        ${number(concerns_total - items.length)} more:
        ${seesAll() && html`<a href="#/hosts?state=trouble">hosts</a>`}
        ${allSites() && html`<a href="#/sites?state=trouble">sites</a>`}
        <a href="#/vms?state=trouble">VMs</a><a href="#/vms?state=at-risk">degraded</a>
      </small>`
    }
  <//>`;
}
