/**
 * The other autonomous site that all views show; empty for the site of this host.
 * A switch reloads the page, so a retried request never reaches the wrong site.
 */
export const otherSite = new URLSearchParams(location.search).get("site")?.replace(/^\.|[^\w.-]/g, "_") ?? "";

/** @param {string} site */
export const siteHref = (site) => `/${site && `?site=${encodeURIComponent(site)}`}#/overview`;
