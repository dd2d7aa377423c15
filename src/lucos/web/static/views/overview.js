/** The cluster at a glance. */

import {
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
  otherSite,
  overview,
  Page,
  percent,
  readable,
  seesAll,
  useQuery,
  useStore,
} from "../kit.js";
import { Figures, hostLink, link, sourcesText, watts } from "./parts/cells.js";
import { Moves } from "./parts/moves.js";
import { isTroubled, LastKnownVms, OtherSites, useOtherSites } from "./parts/other-sites.js";
import { LoadPlots } from "./parts/plots.js";
import { SiteMap } from "./parts/site-map.js";
import { VmTable } from "./parts/vm-table.js";

const OLD_S = 10;

/** @param {import("../kit.js").ViewProps} props */
export default function Overview({ query }) {
  const { site } = query;
  const whole = useStore(overview);
  const ofSite = useQuery("overview", site ? { site } : null, { everyMs: 1000 });
  const others = useOtherSites();

  /** @param {Luc.LucOverview} data */
  function content(data) {
    const news = html`<${Concerns} data=${data} /><${OtherSites} rows=${others} /><${Moves} />`;
    if (!seesAll())
      return html`<${VmTable} query=${query} />
        <div class="columns">${news}</div>`;
    const isNew = data.complete && !data.ves && !data.totals.vms && may("operate");
    return html`<${Totals} data=${data} />
      ${isNew && html`<${Note} tone="busy">The cluster is ready. <a href="#/new">Start the first VM.</a><//>`}
      <div class="overview">
        <div class="stack"><${SiteMap} data=${data} only=${site} /><${LoadPlots} span=${query.span} /></div>
        <div class="stack">${news}</div>
      </div>`;
  }
  return html`<${Page}
    title="Overview"
    crumb=${site && ["All sites", "#/overview"]}
    actions=${whole.data && !whole.error && verdict(whole.data, others)}
  >
    <${Loaded} query=${site ? ofSite : whole}>${content}<//>
    ${otherSite && whole.error && !whole.data && html`<${LastKnownVms} />`}
  <//>`;
}

/** @param {Luc.LucOverview} data @param {Luc.SiteRow[]} others */
function verdict({ complete, concerns_total, age_s }, others) {
  const total = concerns_total + others.filter(isTroubled).length;
  if (!complete) return html`<span class="state busy">Asking the hosts…</span>`;
  return html`${age_s > OLD_S && html`<small>as of ${duration(age_s)} ago</small>`}
    <span class="state ${total ? "warn" : "ok"}"
      >${total ? `${count(total, "thing")} to look at` : "All is well"}</span
    >`;
}

/** @param {{data: Luc.LucOverview}} props */
function Totals({ data: { totals, states, sites_total, ves } }) {
  const busiest = (sort) => href("hosts", "", { sort, descending: "true" });
  const asleep = totals.hosts_asleep ?? 0;
  const figures = [
    [
      "Hosts up",
      `${number(totals.hosts - totals.hosts_down - asleep)} of ${number(totals.hosts)}`,
      `on ${count(sites_total, "site")}${asleep ? `, ${number(asleep)} asleep` : ""}`,
      "#/hosts",
    ],
    [
      "VMs running",
      `${number(states.running ?? 0)} of ${number(totals.vms)}`,
      `in ${count(ves, "VE")}`,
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

/** @param {{data: Luc.LucOverview}} props */
function Concerns({ data: { concerns, concerns_total } }) {
  if (!concerns.length) return null;
  const items = concerns.map(
    ({ kind, subject, text }) =>
      html`<li>
        <div class="row between">
          <strong
            >${["registry", "degraded"].includes(kind) ? subject : kind === "host" ? hostLink(subject) : link("vms", subject)}</strong
          >
          <${Badge} tone=${kind === "registry" ? "bad" : "warn"}
            >${{ risk: "degraded", vm: "VM" }[kind] ?? kind}<//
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
        <a href="#/vms?state=trouble">VMs</a><a href="#/vms?state=at-risk">degraded</a>
      </small>`
    }
  <//>`;
}
