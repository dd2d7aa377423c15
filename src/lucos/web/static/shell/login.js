/** Logging in: by password, token or single sign-on. */

import { forget, keptSecret, secret } from "../core/session.js";
import {
  ApiError,
  auth,
  ErrorNote,
  Field,
  html,
  identity,
  logIn,
  overview,
  replaceAddress,
  Store,
  useEffect,
  useState,
  useStore,
} from "../kit.js";

const SIGN_ON_KEY = "luc.sign-on";
const redirect_uri = `${location.origin}/`;
const failure = new Store(/** @type {ApiError | null} */ (null));

/** Takes up a login from the address, from the provider's answer, or from an earlier visit. */
export async function resumeLogin() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  const answer = new URLSearchParams(location.search);
  try {
    if (token) {
      replaceAddress("/");
      await logIn(token);
    } else if (answer.has("code") || answer.has("error")) await finishSignOn(answer);
    else if (keptSecret()) await logIn(keptSecret());
  } catch (error) {
    failure.set(ApiError.of(error));
  }
}
addEventListener("hashchange", () => location.hash.startsWith("#token=") && resumeLogin());

async function startSignOn() {
  const { url, verifier } = await auth("oidc/start", { redirect_uri });
  sessionStorage.setItem(SIGN_ON_KEY, JSON.stringify({ verifier, hash: location.hash }));
  location.assign(url);
}

/** @param {URLSearchParams} answer */
async function finishSignOn(answer) {
  const { verifier, hash = "" } = JSON.parse(sessionStorage.getItem(SIGN_ON_KEY) ?? "{}");
  sessionStorage.removeItem(SIGN_ON_KEY);
  replaceAddress(`/${hash}`);
  if (!verifier) throw new Error("this sign-on was not started in this tab");
  if (answer.has("error")) throw new Error(`the provider has refused the sign-on: ${answer.get("error")}`);
  const session = await auth("oidc/finish", {
    redirect_uri,
    verifier,
    code: answer.get("code"),
    state: answer.get("state"),
  });
  await logIn(session.secret);
}

export async function logOut() {
  const ending = auth("logout", {});
  forget(secret.value);
  identity.set(null);
  overview.set({ warnings: [] });
  sessionStorage.clear();
  await ending.catch(({ message }) =>
    failure.set(
      new ApiError({
        message,
        hint: "This browser has forgotten the session, but the cluster has not ended it.",
      }),
    ),
  );
}

export function Login() {
  useEffect(() => void (document.title = "Log in · LUC OS"), []);
  return html`<main class="door card stack">
    <h1 class="brand">LUC OS</h1>
    <p class="muted">Any host answers for the whole cluster.</p>
    <${LoginForm} />
  </main>`;
}

function CodeField() {
  useEffect(() => /** @type {HTMLElement} */ (document.querySelector("input[name=code]")).focus(), []);
  return html`<${Field}
    label="Code"
    name="code"
    inputmode="numeric"
    autocomplete="one-time-code"
    hint="The six digits from your authenticator app"
  />`;
}

export function LoginForm() {
  const [byToken, setByToken] = useState(false);
  const [provider, setProvider] = useState("");
  const [needsCode, setNeedsCode] = useState(false);
  const [busy, setBusy] = useState(false);
  // A host that cannot tell its methods says why at the login.
  useEffect(
    () =>
      void auth("methods").then(
        ({ oidc }) => setProvider(oidc),
        () => {},
      ),
    [],
  );

  /** @param {() => Promise<void>} login */
  async function attempt(login) {
    failure.set(null);
    setBusy(true);
    await login().catch((error) =>
      error.cause === "CodeRequired" && !needsCode ? setNeedsCode(true) : failure.set(error),
    );
    setBusy(false);
  }

  /** @param {Event & {currentTarget: HTMLFormElement}} event */
  function submit(event) {
    event.preventDefault();
    const typed = Object.fromEntries(new FormData(event.currentTarget));
    attempt(async () => logIn(byToken ? String(typed.token).trim() : (await auth("login", typed)).secret));
  }

  const fields = byToken
    ? html`<${Field}
        key="token"
        label="Token"
        name="token"
        type="password"
        required
        hint="On a host, luc token create makes one."
      />`
    : html`<${Field} label="User" name="user" autocomplete="username" required autofocus />
        <${Field}
          label="Password"
          name="password"
          type="password"
          autocomplete="current-password"
          required
        />`;
  return html`<form class="stack" onSubmit=${submit}>
    ${fields} ${needsCode && !byToken && html`<${CodeField} />`}
    <${ErrorNote} error=${useStore(failure)} />
    <button class="primary" disabled=${busy}>Log in</button>
    ${provider && html`<button type="button" disabled=${busy} onClick=${() => attempt(startSignOn)}>Sign on with ${provider}</button>`}
    <button type="button" class="quiet" onClick=${() => setByToken(!byToken)}>
      ${byToken ? "Use a password" : "Use a token"}
    </button>
  </form>`;
}
