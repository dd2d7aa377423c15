// Who may log in, and with which role.

import { Action, Badge, Page, auth, href, html, identity, luc, post, useQuery } from "../../kit.js";
import { Listing, rowActions } from "../listing.js";
import { NAME, NEW_PASSWORD, ROLES, newPassword, roleName } from "./fields.js";

/** @type {Record<string, string>} */
const LOGINS = { password: "password", oidc: "OpenID Connect" };

export default function Users() {
  const users = useQuery("users", {});
  const quotas = useQuery("quotas", {}, { everyMs: 30_000 });
  const groups = useQuery("groups", {}, { everyMs: 30_000 });
  /** @param {Luc.UserRow} user */
  const lacksQuota = ({ name, role }) =>
    role === "operate" &&
    quotas.data?.every(({ owner }) => owner !== name) &&
    groups.data?.every((group) => ![...group.members, ...group.oidc_members].includes(name));
  /** @type {Tools.Column<Luc.UserRow>[]} */
  const columns = [
    { title: "User", cell: ({ name }) => html`<a href=${href("audit", "", { by: name })}>${name}</a>` },
    {
      title: "Role",
      cell: (user) =>
        html`<div class="row">
          ${roleName(user.role)}
          ${lacksQuota(user) && html`<a class="button small" href=${href("quotas", "", { for: user.name })}>Needs a quota</a>`}
        </div>`,
    },
    {
      title: "Login",
      cell: ({ login, totp }) =>
        totp ? "password and TOTP" : (LOGINS[login] ?? html`<${Badge} tone="warn">no password<//>`),
      wide: true,
    },
    { title: "Sessions", cell: (user) => user.sessions, numeric: true, wide: true },
    { title: "Tokens", cell: (user) => user.tokens, numeric: true, wide: true },
    {
      title: "",
      cell: (user) =>
        rowActions(
          user.login !== "oidc" && passwordChange(user),
          !!user.totp && totpReset(user),
          roleChange(user),
          removal(user),
        ),
    },
  ];
  return html`<${Page}
    title="Users"
    subtitle="Who may log in, and what they may do"
    actions=${html`<${Action} primary ...${ADDITION} />`}
  >
    <${Listing}
      label="Users"
      query=${users}
      columns=${columns}
      empty="There is no user yet."
      command=${luc("user", "ls")}
    />
  <//>`;
}

/** @param {string} name */
const ownWarning = (name) =>
  name === identity.value?.name ? " This is you: you may lock yourself out." : "";

/** @type {Tools.Action} */
const ADDITION = {
  label: "Add user",
  title: "Add a user",
  needs: "govern",
  text: "Afterwards give the user a password or a token.",
  fields: [NAME, { name: "role", label: "Role", options: ROLES, value: "look" }],
  command: ({ name, role }) => luc("user", "add", name || "NAME", "--role", roleName(role)),
  run: ({ name, role }, options) => post("adduser", { name, role }, options),
};

/** @param {Luc.UserRow} user @returns {Tools.Action} */
const passwordChange = ({ name }) => ({
  label: "Set password",
  title: `Set the password of ${name}`,
  text: "The user's sessions end.",
  fields: NEW_PASSWORD,
  command: () => luc("user", "password", name),
  run: async (values) => auth("password", { user: name, password: newPassword(values) }),
});

/** @param {Luc.UserRow} user @returns {Tools.Action} */
const totpReset = ({ name }) => ({
  label: "Reset TOTP",
  title: `Remove the second factor of ${name}`,
  text: "The password alone then logs in. The user's sessions end.",
  danger: true,
  command: () => luc("user", "totp", name, "--remove"),
  run: (_, options) => post("removetotp", { name }, options),
});

/** @param {Luc.UserRow} user @returns {Tools.Action} */
const roleChange = ({ name, role: value }) => ({
  label: "Set role",
  title: `Set the role of ${name}`,
  text: `No token of the user may do more than that.${ownWarning(name)}`,
  fields: [{ name: "role", label: "Role", options: ROLES, value }],
  command: ({ role }) => luc("user", "role", name, roleName(role)),
  run: ({ role }, options) => post("setrole", { name, role }, options),
});

/** @param {Luc.UserRow} user @returns {Tools.Action} */
const removal = ({ name }) => ({
  label: "Remove",
  title: `Remove user ${name}`,
  text: `The user's tokens and sessions end. VEs stay.${ownWarning(name)}`,
  danger: true,
  confirm: name,
  command: () => luc("user", "rm", name),
  run: (_, options) => post("removeuser", { name }, options),
});
