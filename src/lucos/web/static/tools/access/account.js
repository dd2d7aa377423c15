// Who you are, your own password, and its second factor.

import {
  Action,
  Card,
  Command,
  ErrorNote,
  Facts,
  Page,
  auth,
  html,
  identity,
  luc,
  replaceSession,
  useEffect,
  useState,
  useStore,
} from "../../kit.js";
import { NEW_PASSWORD, newPassword, roleName } from "./fields.js";

export default function Account() {
  const me = useStore(identity);
  if (!me) return null;
  const facts = [
    ["Name", me.name],
    ["Role", roleName(...me.permissions)],
    ["Groups", me.groups?.join(", ") ?? "none"],
    ["Logged in by", me.token.startsWith("session:") ? "a session" : `the token ${me.token}`],
  ];
  const program = me.name.startsWith("token:");
  return html`<${Page} title="Your account">
    <div class="short-form stack">
      <${Card} title="You" actions=${!program && html`<${Action} ...${passwordChange(me)} />`}>
        <div class="stack"><${Facts} rows=${facts} /><${Command} line=${luc("whoami")} /></div>
      <//>
      ${typeof me.totp === "boolean" && html`<${SecondFactor} key=${me.totp} me=${me} />`}
      <${Card} title="From your own machine">
        <div class="stack">
          <p>Each action of the web UI shows its command. After this one, they work in your terminal:</p>
          <${Command} line=${luc("login", location.origin)} />
        </div>
      <//>
    </div>
  <//>`;
}

/** @param {{me: Luc.Identity}} props */
function SecondFactor({ me }) {
  const [offer, setOffer] = useState(/** @type {{secret: string, qr_code: string} | null} */ (null));
  const [error, setError] = useState(null);
  useEffect(() => void (me.totp || auth("totp", {}).then(setOffer, setError)), []);
  const action = me.totp ? totpRemoval(me) : offer && totpAddition(me, offer);
  return html`<${Card} title="Second factor" actions=${action && html`<${Action} ...${action} />`}>
    <p>
      ${me.totp ? "Your password also needs a code from your authenticator app." : "Your password alone logs you in."}
    </p>
    <${ErrorNote} error=${error} />
  <//>`;
}

const PRESENT = {
  name: "present",
  label: "Present password",
  type: "password",
  required: true,
  autocomplete: "current-password",
};
const CODE = {
  name: "code",
  label: "Code",
  hint: "Each code of the app works once.",
  required: true,
  inputmode: "numeric",
  autocomplete: "one-time-code",
};

/** @type {(me: Luc.Identity, change: (values: Record<string, string>) => object) => Tools.Action["run"]} */
const loginWith = (me, change) => async (values, options) => {
  const form = { user: me.name, password: values.present, code: values.code, ...change(values) };
  await replaceSession(async () => {
    const { secret, warning } = await auth("login", form);
    if (warning) options.onWarnings?.([warning]);
    return secret;
  });
};

/** @param {Luc.Identity} me @returns {Tools.Action} */
const passwordChange = (me) => ({
  label: "Change password",
  title: "Change your password",
  needs: "look",
  text: "Your other sessions end. If you log in by OpenID Connect, change it at your provider.",
  fields: [PRESENT, ...NEW_PASSWORD, ...(me.totp ? [CODE] : [])],
  command: () => luc("user", "password"),
  run: loginWith(me, (values) => ({ new_password: newPassword(values) })),
});

/** @param {Luc.Identity} me @param {{secret: string, qr_code: string}} offer @returns {Tools.Action} */
const totpAddition = (me, { secret, qr_code }) => ({
  label: "Add TOTP",
  title: "Add a second factor",
  needs: "look",
  text: html`<p>Scan this with an authenticator app, or type the secret. Your other sessions end.</p>
    <img src=${qr_code} alt="The secret as a QR code" />
    <p><code>${secret}</code></p>`,
  fields: [PRESENT, CODE],
  command: () => luc("user", "totp"),
  run: loginWith(me, () => ({ new_totp: secret })),
});

/** @param {Luc.Identity} me @returns {Tools.Action} */
const totpRemoval = (me) => ({
  label: "Remove TOTP",
  title: "Remove your second factor",
  needs: "look",
  danger: true,
  text: "Your password alone then logs you in.",
  fields: [PRESENT, CODE],
  command: () => luc("user", "totp", "--remove"),
  run: loginWith(me, () => ({ new_totp: "" })),
});
