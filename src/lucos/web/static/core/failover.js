/** Monitors the web UI's host, and fails over to another when it stops answering. */

import { ApiError, exchange, sleep } from "./http.js";
import { forget, host, identity, secret } from "./session.js";
import { Store } from "./store.js";

const BEAT_MS = 600;
const PATIENCE_MS = 700;
const PROBE_MS = 5000;
const SPARES_EVERY_MS = 30_000;
const SPARES_MAX = 6;
/** The maximum number of hosts in the server's content security policy. */
const ALLOWED_MAX = 64;

/** @typedef {{node: string, url: string}} Host */

export const connected = new Store(true);
/** The hosts that could take over, each with whether this browser reaches and trusts it. */
export const spares = new Store(/** @type {(Host & {ready: boolean})[]} */ ([]));

/** The policy is fixed at page load, so the list is read once. @type {Host[]} */
let known = [];
let latencyMs = 0;

/** @type {(asked: Host, op: string) => Promise<any>} */
async function ask(asked, op) {
  const sending = { secret: secret.value, signal: AbortSignal.timeout(PROBE_MS) };
  return (await exchange(`${asked.url}/v1/${op}`, sending)).result;
}

/** @param {Host} asked */
async function probe(asked) {
  const [used, beganMs] = [secret.value, performance.now()];
  try {
    const me = await ask(asked, "whoami");
    if (used === secret.value && JSON.stringify(me) !== JSON.stringify(identity.value)) identity.set(me);
    return { asked, tookMs: performance.now() - beganMs };
  } catch (error) {
    if (ApiError.of(error).status === 401) forget(used);
    throw error;
  }
}

/** Spread over the list, as neighbours in it often share a site. */
function candidates() {
  const others = known.filter((each) => each.url !== host.value.url);
  return others.filter((_, index) => index % Math.ceil(others.length / SPARES_MAX) === 0);
}

/** @param {Promise<unknown>} work */
const succeeds = (work) =>
  work.then(
    () => true,
    () => false,
  );

async function beat() {
  const own = probe(host.value);
  // On a slow line all hosts are late, and a change would gain nothing.
  const inTime = await Promise.race([succeeds(own), sleep(PATIENCE_MS + latencyMs)]);
  if (!secret.value) return;
  const rivals = inTime ? [] : connected.value ? candidates() : known;
  const first = await Promise.any([own, ...rivals.map(probe)]).catch(() => null);
  connected.set(Boolean(first));
  if (!first) return;
  latencyMs = first.tookMs;
  if (first.asked.url !== host.value.url) host.set(first.asked);
}

export async function checkSpares() {
  if (!secret.value || document.hidden) return;
  const checked = candidates().map(async (each) => ({ ...each, ready: await succeeds(probe(each)) }));
  spares.set(await Promise.all(checked));
}

/** @param {string} url */
const isLoopback = (url) => /^(localhost|127\.[\d.]+|\[::1\])$/.test(new URL(url).hostname);

async function learnHosts() {
  const [first, ...others] = await ask(host.value, "webhosts");
  known = [host.value];
  // Through a tunnel or a lab's relay, the hosts' own addresses may be those of strangers.
  if (!first || (isLoopback(location.origin) && !isLoopback(first.url))) return;
  // It is the same host, so those who wait for a change are not told.
  host.value.node = first.node;
  known.push(...others.slice(0, ALLOWED_MAX - 1));
  checkSpares();
}

export async function watchHosts() {
  host.subscribe(checkSpares);
  document.addEventListener("visibilitychange", checkSpares);
  setInterval(checkSpares, SPARES_EVERY_MS);
  for (;;) {
    if (secret.value && !known.length) await succeeds(learnHosts());
    if (secret.value) await beat();
    await sleep(secret.value ? BEAT_MS : 100);
  }
}
