/** Adds and tags autonomous sites. */

import {
  ApiError,
  Command,
  count,
  duration,
  homeSite,
  html,
  luc,
  Note,
  post,
  refresh,
  useEffect,
  useQuery,
} from "../../kit.js";
import { option, words } from "../../tools/forms.js";
import { siteNames } from "./other-sites.js";

/** @type {Tools.Action} */
export const ADD_SITE = {
  needs: "govern",
  label: "Add a site",
  text: "You get a command to type on the first host of the new site. Whoever has that command can join the cluster.",
  fields: [
    {
      name: "site",
      label: "Name",
      required: true,
      pattern: "[a-z0-9][a-z0-9_\\-]*",
      hint: "Lower-case letters, digits, - and _",
    },
    { name: "tags", label: "Tags", hint: "Such as: shop north. The site gets all that is set for its tags." },
  ],
  command: ({ site, tags }) =>
    luc("cluster", "invite", "--site", site || "NAME", "--autonomous", ...option("--tag", ...words(tags))),
  async run({ site, tags }, options) {
    const hint = `Choose another name. For a lost server: luc site replace ${site}`;
    if (siteNames().includes(site)) throw new ApiError({ message: `the site ${site} exists already`, hint });
    return post("invite", { tags: words(tags) }, options);
  },
  outcome: ({ address, token, valid_s }, { site }) =>
    html`<p>Install LUC OS on the first host of ${site}. Within ${duration(valid_s)}, type there as root:</p>
      <${Command} line=${luc("join", address, token, "--site", site, "--autonomous")} />
      <small>If this site is behind a router, write the router's public address instead of ${address}.</small>
      ${!homeSite() && html`<${Note} tone="warn">The first join prints the token sites-admin. Keep that token.<//>`}
      <${Arrival} site=${site} />`,
};

/** @param {{site: string}} props */
function Arrival({ site }) {
  const hasJoined = useQuery("whoami", {}, { everyMs: 2000 }).data?.sites?.includes(site);
  useEffect(() => void (hasJoined && refresh()), [hasJoined]);
  return html`<p role="status" class="state ${hasJoined ? "ok" : "busy"}">
    ${hasJoined ? `${site} has joined.` : `Waiting for ${site}…`}
  </p>`;
}

/** @type {(sites: string[], present?: string[]) => Tools.Action} */
export function tagging(sites, present = []) {
  const selector = sites.map((site) => (site === "all" ? "site:all" : site)).join(",");
  return {
    needs: "govern",
    label: "Tag",
    title: `Tag ${sites.length === 1 ? sites[0] : count(sites.length, "site")}`,
    text: "A site gets the rollouts, images and backup targets of its tags. Removing a tag deletes no data.",
    fields: [
      { name: "add", label: "Add", hint: "Such as: shop north" },
      { name: "remove", label: "Remove", hint: present.length > 0 && `It has: ${present.join(" ")}` },
    ],
    command: ({ add, remove }) =>
      luc("site", "tag", selector, ...words(add), ...option("--remove", ...words(remove))),
    run: ({ add, remove }, options) =>
      post("tagsites", { sites: selector, add: words(add), remove: words(remove) }, options),
  };
}
