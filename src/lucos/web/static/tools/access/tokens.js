// Tokens for programs, and for `luc login`.

import {
  Action,
  Badge,
  Card,
  Page,
  dateTime,
  html,
  identity,
  luc,
  post,
  useQuery,
  useState,
} from "../../kit.js";
import { option } from "../forms.js";
import { Listing, rowActions } from "../listing.js";
import { NAME, ROLES, roleName } from "./fields.js";

const DAY_S = 86_400;

/** @type {Tools.Column<Luc.TokenRow>[]} */
const COLUMNS = [
  { title: "Token", cell: ({ name }) => html`<strong>${name}</strong>` },
  { title: "Role", cell: (token) => roleName(token.role) },
  { title: "For", cell: (token) => token.user || "a program", wide: true },
  { title: "Made by", cell: (token) => token.by, wide: true },
  {
    title: "Expires",
    cell: ({ expires_s }) =>
      expires_s * 1000 < Date.now() ? html`<${Badge} tone="warn">expired<//>` : dateTime(expires_s),
    wide: true,
  },
  { title: "", cell: (token) => rowActions(revocation(token)) },
];

export default function Tokens() {
  const tokens = useQuery("tokens", {});
  const users = useQuery("users", {}, { everyMs: 0 });
  const [made, setMade] = useState(/** @type {Luc.NewToken | null} */ (null));
  const create = html`<${Action} primary ...${creation(users.data ?? [])} onDone=${setMade} />`;
  return html`<${Page} title="Tokens" subtitle="For programs, and for luc login" actions=${create}>
    ${
      made &&
      html`<${Card} title=${`The token ${made.token.name}`}>
        <div class="stack">
          <p role="status">Copy it now. Nobody can show it again.</p>
          <pre class="plain-text secret">${made.secret}</pre>
          <div class="row">
            <button class="primary" onClick=${() => navigator.clipboard.writeText(made.secret)}>
              Copy token
            </button>
            <button onClick=${() => setMade(null)}>Hide it</button>
          </div>
        </div>
      <//>`
    }
    <${Listing}
      label="Tokens"
      query=${tokens}
      columns=${COLUMNS}
      empty="There is no token."
      command=${luc("token", "ls")}
    />
  <//>`;
}

/** @param {Luc.UserRow[]} users @returns {Tools.Action} */
const creation = (users) => ({
  label: "Create token",
  title: "Create a token",
  needs: "govern",
  fields: [
    NAME,
    {
      name: "user",
      label: "For",
      options: [["", "a program"], ...users.map((user) => user.name)],
      value: "",
    },
    {
      name: "role",
      label: "Role",
      options: [["", "that of its user; viewer for a program"], ...ROLES],
      value: "",
    },
    {
      name: "days",
      label: "Days until it expires",
      type: "number",
      min: 1,
      max: 3650,
      required: true,
      value: "90",
    },
  ],
  command: ({ name, user, role, days }) =>
    luc(
      "token",
      "create",
      name || "NAME",
      ...option("--user", user),
      ...option("--role", role && roleName(role)),
      "--expires",
      `${days}d`,
    ),
  run: ({ name, user, role, days }, options) =>
    post("createtoken", { name, user, role: role || null, valid_s: Number(days) * DAY_S }, options),
});

/** @param {Luc.TokenRow} token @returns {Tools.Action} */
const revocation = ({ name }) => ({
  label: "Revoke",
  title: `Revoke token ${name}`,
  text:
    name === identity.value?.token
      ? "You have logged in with it, and will be logged out."
      : "Its connections end, too.",
  danger: true,
  command: () => luc("token", "rm", name),
  run: (_, options) => post("removetoken", { name }, options),
});
