/** The side bar, which is a menu on phones. */

import {
  Badge,
  href,
  html,
  may,
  number,
  otherSite,
  overview,
  OwnerChoice,
  useEffect,
  useState,
  useStore,
} from "../kit.js";
import { Connection } from "./connection.js";
import { logOut } from "./login.js";
import { Preferences } from "./preferences.js";
import { allowedRoutes } from "./routes.js";

/** @param {{view: string, me: Luc.Identity}} props */
export function Navigation({ view, me }) {
  const [open, setOpen] = useState(false);
  const { data } = useStore(overview);
  useEffect(() => setOpen(false), [location.hash]);
  const listed = allowedRoutes().filter(([, { group }]) => group !== undefined);
  const amounts = { vms: data?.totals.vms, ves: data?.ves, hosts: data?.totals.hosts };
  const site = otherSite || me.sites?.[0];
  const concerns = data?.concerns_total ?? 0;
  const links = listed.map(
    ([name, { label, group }], index) =>
      html` ${group && group !== listed[index - 1][1].group && html`<small class="nav-group">${group}</small>`}
        <a href=${href(name)} aria-current=${name === view ? "page" : undefined}>
          ${label} ${amounts[name] > 0 && html`<small aria-hidden="true">${number(amounts[name])}</small>`}
          ${name === "overview" && concerns > 0 && html`<${Badge} tone="warn">${number(concerns)}<//>`}
        </a>`,
  );
  return html`<header class="side ${open ? "open" : ""}">
    <div class="row between">
      <a class="brand" href="#/overview">LUC OS</a>
      ${site && html`<a class="badge busy" href="#/sites" title="The site that all views show">${site}</a>`}
      ${data?.simulated && html`<${Badge} tone="busy">simulated<//>`}
      <button class="menu" aria-expanded=${open} onClick=${() => setOpen(!open)}>Menu</button>
    </div>
    ${may("operate") && html`<a class="button primary" href="#/new">New VM</a>`}
    <${OwnerChoice} label="Act for" unchosen="you and your groups" />
    <nav aria-label="Views">${links}</nav>
    <div class="side-foot">
      <${Connection} />
      <a class="button quiet" href="#/account" title="Your account">${me.name}</a>
      <div class="row between">
        <${Preferences} /><button class="small quiet" onClick=${logOut}>Log out</button>
      </div>
    </div>
  </header>`;
}
