import { identity } from "./session.js";

/**
 * The other autonomous site that all views show; empty for the site of this host.
 * A switch reloads the page, so a retried request never reaches the wrong site.
 */
export const otherSite = new URLSearchParams(location.search).get("site")?.replace(/^\.|[^\w.-]/g, "_") ?? "";

/** The site of this host; empty without autonomous sites. */
export const homeSite = () => identity.value?.sites?.[0] ?? "";

/** The argument `all_sites`. Without `otherSite`, the overview and the lists cover all sites. */
export const allSites = () => (homeSite() && !otherSite ? true : undefined);

/** @param {string} site */
export const siteHref = (site, address = "#/overview") =>
  `/${site && site !== homeSite() ? `?site=${encodeURIComponent(site)}` : ""}${address}`;

/** Splits `SITE/NAME`. The site is empty for a name of the shown site. @param {string} name */
export function splitSite(name) {
  const slash = allSites() ? name.indexOf("/") : -1;
  return [name.slice(0, Math.max(slash, 0)), name.slice(slash + 1)];
}
