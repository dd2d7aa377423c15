// Who you are, and your own password.

import { Action, Card, Command, Facts, Page, auth, html, identity, logIn, luc, useStore } from "../../kit.js";
import { NEW_PASSWORD, newPassword, roleName } from "./fields.js";

export default function Account() {
  const me = useStore(identity);
  if (!me) return null;
  const facts = [
    ["Name", me.name],
    ["Role", roleName(...me.permissions)],
    ["Logged in by", me.token.startsWith("session:") ? "a session" : `the token ${me.token}`],
  ];
  const program = me.name.startsWith("token:");
  return html`<${Page} title="Your account">
    <div class="short-form stack">
      <${Card} title="You" actions=${!program && html`<${Action} ...${passwordChange(me.name)} />`}>
        <div class="stack"><${Facts} rows=${facts} /><${Command} line=${luc("whoami")} /></div>
      <//>
      <${Card} title="From your own machine">
        <div class="stack">
          <p>Each action of the web UI shows its command. After this one, they work in your terminal:</p>
          <${Command} line=${luc("login", location.origin)} />
        </div>
      <//>
    </div>
  <//>`;
}

/** @param {string} user @returns {Tools.Action} */
const passwordChange = (user) => ({
  label: "Change password",
  title: "Change your password",
  needs: "look",
  text: "Your other sessions end. If you log in by OpenID Connect, change it at your provider.",
  fields: [
    {
      name: "present",
      label: "Present password",
      type: "password",
      value: "",
      required: true,
      autocomplete: "current-password",
    },
    ...NEW_PASSWORD,
  ],
  command: () => luc("user", "password"),
  run: async (values) => {
    const session = await auth("login", {
      user,
      password: values.present,
      new_password: newPassword(values),
    });
    await logIn(session.secret);
  },
});
