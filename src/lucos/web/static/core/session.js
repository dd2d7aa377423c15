/** Who is logged in. All tabs share a session. A token lives longer, so only its own tab keeps it. */

import { ApiError, exchange } from "./http.js";
import { Store } from "./store.js";

const KEY = "luc.secret";

/** The host that the web UI asks. */
export const host = new Store({ node: "", url: location.origin });
/** Empty once the cluster has refused it. `identity` then stays, and so does what the user has typed. */
export const secret = new Store("");
export const identity = new Store(/** @type {Luc.Identity | null} */ (null));
/** The one owner for whom a group member acts; empty for all. */
export const chosenOwner = new Store("");

/** @param {string} permission */
export const may = (permission) => identity.value?.permissions.includes(permission) ?? false;

/** An owner sees only its own VEs, and no hosts. */
export const seesAll = () => may("govern") || !may("operate");

export const keptSecret = () => sessionStorage.getItem(KEY) ?? localStorage.getItem(KEY) ?? "";

/** @param {string} offered */
export async function logIn(offered) {
  if (!/^[!-~]+$/.test(offered))
    throw new ApiError({ message: "this is not a token", hint: "luc token create makes one" });
  try {
    const { result } = await exchange(`${host.value.url}/v1/whoami`, {
      secret: offered,
      signal: AbortSignal.timeout(30_000),
    });
    sessionStorage.removeItem(KEY);
    (result.token.startsWith("session:") ? localStorage : sessionStorage).setItem(KEY, offered);
    if (result.name !== identity.value?.name || !result.groups) chosenOwner.set("");
    identity.set(result);
    secret.set(offered);
  } catch (error) {
    if (ApiError.of(error).status === 401) forget(offered);
    throw error;
  }
}

let replaced = "";

/**
 * A new password ends the session before the next one arrives. Polls in between must not ask for a login.
 * @param {() => Promise<string>} open returns the secret of the next session
 */
export async function replaceSession(open) {
  replaced = secret.value;
  try {
    await logIn(await open());
  } finally {
    replaced = "";
  }
}

/** @param {string} ended */
export function forget(ended) {
  for (const storage of [sessionStorage, localStorage]) {
    if (storage.getItem(KEY) === ended) storage.removeItem(KEY);
  }
  if (secret.value === ended && ended !== replaced) secret.set("");
}
