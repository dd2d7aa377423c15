/** The frame around all views. */

import { watchHosts } from "../core/failover.js";
import { secret } from "../core/session.js";
import { tasks } from "../core/tasks.js";
import {
  allSites,
  Dialog,
  ErrorNote,
  host,
  href,
  html,
  identity,
  Note,
  OpenedAction,
  otherSite,
  overview,
  Page,
  render,
  route,
  siteHref,
  useEffect,
  useErrorBoundary,
  useLayoutEffect,
  useQuery,
  useState,
  useStore,
  Waiting,
} from "../kit.js";
import { ConnectionNote } from "./connection.js";
import { Login, LoginForm, resumeLogin } from "./login.js";
import { MenuTabs, Navigation } from "./navigation.js";
import { allowedRoutes, loadView, preloadViews, ROUTES } from "./routes.js";
import { Tray } from "./tray.js";

const PRELOAD_AFTER_MS = 1000;

function App() {
  const [me, valid] = [useStore(identity), useStore(secret)];
  if (!me) return html`<${Login} />`;
  return html`<${Shell} key=${me.name} me=${me} /> ${
      !valid &&
      html`<${Dialog} title="Your login has ended">
        <p>Log in again to continue where you were.</p>
        <${LoginForm} />
      <//>`
    }`;
}

const focusContent = () => document.getElementById("content")?.focus({ preventScroll: true });

/** @param {{me: Luc.Identity}} props */
function Shell({ me }) {
  const { view, name, query } = useStore(route);
  useEffect(() => void setTimeout(preloadViews, PRELOAD_AFTER_MS), [me]);
  useLayoutEffect(() => () => tasks.set([]), []);
  useLayoutEffect(() => {
    focusContent();
    scrollTo(0, 0);
  }, [view, name]);
  return html`<div class="shell">
    <button class="skip" onClick=${focusContent}>Skip to the content</button>
    <${Navigation} view=${view} me=${me} />
    <main id="content" class="stack" tabindex="-1">
      <${ConnectionNote} />
      ${otherSite && html`<${SiteNote} view=${view} />`} ${!name && html`<${MenuTabs} view=${view} />`}
      <${Outlet} key="${view}/${name}" view=${view} name=${name} query=${query} />
    </main>
    <${OverviewPoll} /><${OpenedAction} /><${Tray} />
  </div>`;
}

/** @param {{view: string}} props */
function SiteNote({ view }) {
  const { error } = useStore(overview);
  const list = ["vms", "ves", "hosts"].includes(view) ? view : "";
  return html`<${Note}
    ><div class="row">
      <span>You are managing the site <strong>${otherSite}</strong>.</span>
      <a href=${siteHref("", href(list || "overview"))}>Back to all sites</a>
      ${error && html`· <a href=${siteHref("", href(list || "vms", "", { site: otherSite }))}>Last known state</a>`}
    </div><//
  >`;
}

function OverviewPoll() {
  useStore(identity);
  const query = useQuery("overview", { all_sites: allSites() }, { everyMs: 1000 });
  useLayoutEffect(() => overview.set(query), [query.data, query.error]);
  return null;
}

/** @param {typeof route.value} props */
function Outlet({ view, name, query }) {
  const found = new Map(allowedRoutes()).get(view);
  const file = (name && found?.named) || found?.file;
  const [{ View, failed }, setLoaded] = useState({ View: null, failed: false });
  const [crash] = useErrorBoundary((error) => console.error(error));
  const { url } = useStore(host);
  useEffect(() => {
    if (otherSite && found?.atHome) location.replace(siteHref("", location.hash));
    else if (file)
      loadView(file).then(
        (View) => setLoaded({ View, failed: false }),
        () => setLoaded({ View: null, failed: true }),
      );
  }, [file]);

  if (!file) {
    const title = Object.hasOwn(ROUTES, view)
      ? "Your role does not allow this view"
      : "There is no such view";
    return html`<${Page} title=${title}><a href="#/overview">Go to the overview</a><//>`;
  }
  if (crash) return html`<${Page} title="This view has failed"><${ErrorNote} error=${crash} /><//>`;
  if (View) return html`<${View} name=${name} query=${query} />`;
  if (!failed && url === location.origin) return html`<${Waiting} />`;
  return html`<div class="waiting">
    <${Note} tone="warn">
      <p>This view has not come from ${location.host}.</p>
      <a href="${url}/${location.search}${location.hash}" target="_blank"
        >Open it from ${new URL(url).host}</a
      >
    <//>
  </div>`;
}

await resumeLogin();
watchHosts();
render(html`<${App} />`, /** @type {HTMLElement} */ (document.getElementById("app")));
