/** Which module shows which address, and to whom. */

import { identity, may, seesAll } from "../core/session.js";
import { otherSite } from "../core/site.js";

const operates = () => may("operate");
const governs = () => may("govern");
const changesSharedSettings = () => governs() && !otherSite;
const hasSites = () => Boolean(identity.value?.sites);

/**
 * @typedef {object} Route
 * @property {string} file
 * @property {string} [named] the file for an address with a name
 * @property {string} [label] of its tab
 * @property {string} [key] opens it after `g`
 * @property {() => boolean} [allowed]
 * @property {boolean} [atHome] it is about all sites, so it leaves another site
 */

/** @type {Record<string, Route>} */
export const ROUTES = {
  overview: { file: "views/overview", label: "Overview", key: "o" },
  sites: { file: "views/sites", label: "Sites", allowed: () => hasSites() || governs(), atHome: true },
  rollouts: {
    file: "views/rollouts",
    named: "views/rollout",
    label: "Rollouts",
    allowed: () => hasSites() && seesAll(),
    atHome: true,
  },
  vms: { file: "views/vms", named: "views/vm", label: "VMs", key: "v" },
  ves: { file: "views/ves", named: "views/ve", label: "VEs", key: "e" },
  editor: { file: "tools/editor", label: "VE file", allowed: operates },
  images: { file: "tools/images/images", label: "Images", key: "i" },
  jobs: { file: "tools/jobs", label: "Jobs", key: "j" },
  storage: { file: "views/storage/storage", label: "Storage" },
  backups: {
    file: "views/storage/backups",
    named: "views/storage/backup-files",
    label: "Backups",
  },
  hosts: {
    file: "views/hosts",
    named: "views/host",
    label: "Hosts",
    key: "h",
    allowed: seesAll,
  },
  energy: { file: "views/energy", label: "Energy", allowed: seesAll },
  lans: { file: "views/lans", label: "LANs", allowed: seesAll },
  events: { file: "views/events", label: "Events" },
  alerts: { file: "tools/alerts", label: "Alerts", allowed: seesAll },
  doctor: { file: "tools/doctor", label: "Doctor", allowed: governs },
  users: { file: "tools/access/users", label: "Users", allowed: changesSharedSettings },
  groups: { file: "tools/access/groups", label: "Groups", allowed: changesSharedSettings },
  tokens: { file: "tools/access/tokens", label: "Tokens", allowed: changesSharedSettings },
  quotas: { file: "tools/access/quotas", label: "Quotas" },
  audit: { file: "tools/access/audit", label: "Audit trail", allowed: governs },
  account: { file: "tools/access/account" },
  new: { file: "tools/new-vm", label: "New VM", key: "n", allowed: operates },
  console: { file: "tools/consoles/serial", allowed: operates },
  screen: { file: "tools/consoles/screen", allowed: operates },
};

export const allowedRoutes = () => Object.entries(ROUTES).filter(([, { allowed }]) => allowed?.() ?? true);

/** The entries of the menu, each with the routes that are its tabs. */
const MENU = {
  Overview: ["overview"],
  Sites: ["sites", "rollouts"],
  VMs: ["vms", "ves", "images", "jobs", "editor"],
  Storage: ["storage"],
  Backups: ["backups"],
  Hosts: ["hosts", "lans", "energy"],
  Monitoring: ["alerts", "events", "doctor"],
  Access: ["users", "groups", "tokens", "quotas", "audit"],
};

export function allowedMenu() {
  const allowed = new Map(allowedRoutes());
  return Object.entries(MENU)
    .map(([label, views]) => ({ label, views: views.filter((view) => allowed.has(view)) }))
    .filter(({ views }) => views.length);
}

/** @param {string} file */
export const loadView = async (file) => (await import(`../${file}.js`)).default;

/** Code comes only from the host that served the web UI, so all views are fetched while that lives. */
export async function preloadViews() {
  for (const [, { file, named = file }] of allowedRoutes())
    await Promise.allSettled([file, named].map(loadView));
  performance.mark("views-loaded");
}
