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
import { allowedMenu, ROUTES } from "./routes.js";

/** The views that share an entry of the menu. @param {{view: string}} props */
export function MenuTabs({ view }) {
  const entry = allowedMenu().find(({ views }) => views.includes(view));
  if (!entry || entry.views.length < 2) return null;
  return html`<nav class="tabs" aria-label="Related views">
    ${entry.views.map((name) => html`<a href=${href(name)} aria-current=${name === view}>${ROUTES[name].label}</a>`)}
  </nav>`;
}

/** @param {{view: string, me: Luc.Identity}} props */
export function Navigation({ view, me }) {
  const [open, setOpen] = useState(false);
  const { data } = useStore(overview);
  useEffect(() => setOpen(false), [location.hash]);
  const amounts = { vms: data?.totals.vms, hosts: data?.totals.hosts };
  const site = otherSite || me.sites?.[0];
  const concerns = data?.concerns_total ?? 0;
  const links = allowedMenu().map(
    ({ label, views, views: [name] }) =>
      html`<a href=${href(name)} aria-current=${views.includes(view) ? "page" : undefined}>
        ${label} ${amounts[name] > 0 && html`<small aria-hidden="true">${number(amounts[name])}</small>`}
        ${name === "overview" && concerns > 0 && html`<${Badge} tone="warn">${number(concerns)}<//>`}
      </a>`,
  );
  return html`<header class="side ${open ? "open" : ""}">
    <div class="row between">
      <a class="brand" href="#/overview">LUC OS</a>
      ${site && html`<a class="badge busy" href="#/sites" title="The site that you are managing">${site}</a>`}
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
