// Groups of users that share VEs and a quota.

import { Action, Page, href, html, luc, post, useQuery } from "../../kit.js";
import { option, words } from "../forms.js";
import { Listing, rowActions } from "../listing.js";
import { NAME } from "./fields.js";

export default function Groups() {
  const groups = useQuery("groups", {});
  const quotas = useQuery("quotas", {}, { everyMs: 30_000 });
  /** @param {string} owner */
  const quotaLink = (owner) =>
    quotas.data?.every((quota) => quota.owner !== owner) &&
    html`<a class="button small" href=${href("quotas", "", { for: owner })}>Needs a quota</a>`;
  /** @type {Tools.Column<Luc.GroupRow>[]} */
  const columns = [
    {
      title: "Group",
      cell: ({ name }) => html`<div class="row"><strong>${name}</strong> ${quotaLink(`group:${name}`)}</div>`,
    },
    {
      title: "Members",
      cell: ({ members, oidc_members }) =>
        [...members, ...oidc_members.map((it) => `${it} (OIDC)`)].join(", "),
    },
    { title: "OIDC groups", cell: (group) => group.oidc_groups.join(", "), wide: true },
    { title: "", cell: (group) => rowActions(change(group), removal(group)) },
  ];
  return html`<${Page}
    title="Groups"
    subtitle="Members share the group's VEs, disks, images and quota"
    actions=${html`<${Action} primary ...${ADDITION} />`}
  >
    <${Listing}
      label="Groups"
      query=${groups}
      columns=${columns}
      empty="There is no group yet."
      command=${luc("group", "ls")}
    />
  <//>`;
}

/** A provider's group may have spaces and commas. @param {string} text */
const lines = (text) =>
  text
    .split("\n")
    .map((line) => line.trim())
    .filter(Boolean);

/** @param {Pick<Luc.GroupRow, "members" | "oidc_groups">} group */
const fieldsOf = ({ members, oidc_groups }) => [
  {
    name: "members",
    label: "Members",
    hint: "Operators or token:NAME, with commas",
    value: members.join(", "),
  },
  {
    name: "oidc",
    label: "OIDC groups",
    type: "textarea",
    hint: "One a line. Their users become members at the next login.",
    value: oidc_groups.join("\n"),
  },
];

/** @type {Tools.Action} */
const ADDITION = {
  label: "Add group",
  title: "Add a group",
  needs: "govern",
  text: "Afterwards give the group a quota.",
  fields: [NAME, ...fieldsOf({ members: [], oidc_groups: [] })],
  command: ({ name, members, oidc }) =>
    luc(
      "group",
      "add",
      name || "NAME",
      ...option("--member", ...words(members)),
      ...option("--oidc-group", ...lines(oidc)),
    ),
  run: ({ name, members, oidc }, options) =>
    post("addgroup", { name, members: words(members), oidc_groups: lines(oidc) }, options),
};

/** Only differences are sent, so a concurrent change stays. @param {Luc.GroupRow} group @returns {Tools.Action} */
function change(group) {
  const { name } = group;
  /** @param {Record<string, string>} values */
  const requestOf = ({ members, oidc }) => ({
    name,
    add: words(members).filter((each) => !group.members.includes(each)),
    remove: group.members.filter((each) => !words(members).includes(each)),
    oidc_groups: oidc === group.oidc_groups.join("\n") ? null : lines(oidc),
  });
  return {
    label: "Change",
    title: `Change the members of ${name}`,
    text: "A removed member loses access at once. Keys inside the guests stay.",
    fields: fieldsOf(group),
    command(values) {
      const { add, remove, oidc_groups } = requestOf(values);
      const claims =
        oidc_groups?.length === 0 ? ["--oidc-group="] : option("--oidc-group", ...(oidc_groups ?? []));
      return luc(
        "group",
        "set",
        name,
        ...option("--add", ...add),
        ...option("--remove", ...remove),
        ...claims,
      );
    },
    run: (values, options) => post("setgroup", requestOf(values), options),
  };
}

/** @param {Luc.GroupRow} group @returns {Tools.Action} */
const removal = ({ name }) => ({
  label: "Remove",
  title: `Remove group ${name}`,
  text: "Its members lose access, and its quota is removed. Its VEs stay.",
  danger: true,
  confirm: name,
  command: () => luc("group", "rm", name),
  run: (_, options) => post("removegroup", { name }, options),
});
