/** The operations of the cluster, asked of whichever host answers. */

import { connected } from "./failover.js";
import { ApiError, exchange, sleep } from "./http.js";
import { chosenOwner, forget, host, identity, secret } from "./session.js";
import { otherSite } from "./site.js";

const RETRY_MS = 400;
const RETRY_FOR_MS = 30_000;
/** As `OUTAGE_S` of the server. */
export const OUTAGE_MS = 600_000;
const PROGRESS_MS = 700;
const ROWS_MAX = 10_000;

/**
 * @typedef {object} Options
 * @property {AbortSignal} [signal]
 * @property {string | number} [revision] for If-Match
 * @property {string} [owner] act for this owner, instead of the chosen one
 * @property {string} [site] ask this site, instead of the shown one
 * @property {boolean} [repeatable] the request changes nothing, so another host may simply run it again
 * @property {(warnings: string[]) => void} [onWarnings]
 * @property {(text: string) => void} [onStep]
 * @property {(operation: Luc.OperationRow) => void} [onProgress]
 */
/** @typedef {<Op extends keyof Luc.Results>(op: Op, args?: Record<string, any>, options?: Options) => Promise<Luc.Results[Op]>} Call */
/** @typedef {(path: string, sending: import("./http.js").Sending) => Promise<import("./http.js").Answer>} Send */

/** A browser opens six connections to a host. One stays free for watching that host. */
let freeConnections = 5;
/** @type {((value?: unknown) => void)[]} */
const queued = [];

/** @type {Send} */
async function sendOnce(path, sending) {
  if (freeConnections-- <= 0) await new Promise((resolve) => queued.push(resolve));
  const [used, left] = [secret.value, new AbortController()];
  // A dead host sends no reset, so the browser would wait for minutes.
  const subscriptions = [host.subscribe(() => left.abort()), connected.subscribe((is) => is || left.abort())];
  const signal = sending.signal ? AbortSignal.any([left.signal, sending.signal]) : left.signal;
  try {
    if (!used) throw new ApiError({ message: "you are not logged in" }, 401);
    return await exchange(host.value.url + path, { ...sending, secret: used, signal });
  } catch (error) {
    if (ApiError.of(error).status === 401 && !path.startsWith("/sites/")) forget(used);
    throw error;
  } finally {
    for (const end of subscriptions) end();
    freeConnections++;
    queued.shift()?.();
  }
}

/** @param {ApiError} error */
const isTransient = (error) => [0, 429, 503].includes(error.status) && !error.operation;

/** @type {Send} */
async function send(path, sending) {
  let untilMs;
  for (;;) {
    const asked = host.value;
    try {
      return await sendOnce(path, sending);
    } catch (thrown) {
      sending.signal?.throwIfAborted();
      const error = ApiError.of(thrown);
      untilMs ??= Date.now() + RETRY_FOR_MS;
      const again = sending.body ? isTransient(error) : error.status === 0;
      if (!again || Date.now() > untilMs) throw error;
      if (asked === host.value) await sleep(RETRY_MS);
    }
  }
}

/** @param {string} op */
const pathOf = (op, site = otherSite) => `${site && `/sites/${encodeURIComponent(site)}`}/v1/${op}`;

/** Reads, and joins the pages of a list. @type {Call} */
export async function get(op, args = {}, { signal, onWarnings, site, owner = chosenOwner.value } = {}) {
  const headers = { ...(owner && { "Luc-Owner": owner }) };
  const query = new URLSearchParams();
  for (const [name, values] of Object.entries(args)) {
    for (const value of [values].flat()) if ((value ?? "") !== "") query.append(name, value);
  }
  let answer = await send(`${pathOf(op, site)}?${query}`, { headers, signal });
  const { result, warnings = [] } = answer;
  while (answer.next_page_token && result.length < ROWS_MAX) {
    query.set("page_token", answer.next_page_token);
    answer = await send(`${pathOf(op, site)}?${query}`, { headers, signal });
    result.push(...answer.result);
  }
  if (answer.next_page_token) warnings.push(`Only the first ${ROWS_MAX} rows are here. luc lists all.`);
  onWarnings?.(warnings);
  return result;
}

/** The keys of requests that got no answer, for a user who tries again. @type {Map<string, string>} */
const unanswered = new Map();

/** Does an operation once, however often it must be sent, and waits for its end. @type {Call} */
export async function post(op, args = {}, options = {}) {
  const { revision = "", signal, onWarnings, repeatable, site, owner = chosenOwner.value } = options;
  const request = JSON.stringify([op, args, revision, owner, site]);
  const key = unanswered.get(request) ?? crypto.randomUUID();
  unanswered.delete(request);
  const headers = {
    ...(owner && { "Luc-Owner": owner }),
    ...(!repeatable && { "Idempotency-Key": key }),
    ...(revision !== "" && { "If-Match": `"${revision}"` }),
  };
  const answer = await send(pathOf(op, site), { body: args, headers, signal }).catch((error) => {
    if (isTransient(error)) {
      unanswered.set(request, key);
      // Much later, the same request is a new wish, and must not get the old answer.
      setTimeout(() => unanswered.delete(request), 600_000);
      error.hint ||= "The operation may have started: see luc operation ls.";
    }
    throw error;
  });
  onWarnings?.(answer.warnings ?? []);
  return "result" in answer ? answer.result : resultOf(answer["operation"], options);
}

/** @type {(id: string, options: Options) => Promise<any>} */
async function resultOf(id, { signal, site, onProgress, onStep }) {
  const hint = `luc operation show ${id}`;
  for (; ; await sleep(PROGRESS_MS)) {
    const row = await get("showoperation", { id }, { signal, site, owner: "" }).catch((error) => {
      signal?.throwIfAborted();
      if (error.status === 401 && identity.value) return onStep?.("Log in again to follow it.");
      if (isTransient(error)) return onStep?.(`waiting for the connection: ${error.message}`);
      throw new ApiError({ message: `its end is not known: ${error.message}`, hint }, error.status, id);
    });
    if (!row) continue;
    if (row.state === "running") onProgress?.({ ...row, id: site ? `${site}/${row.id}` : id });
    else if (row.state === "done" || (row.state === "failed" && row.has_result)) return row.result;
    else throw new ApiError(row.error ?? { message: `its state is ${row.state}`, hint }, 409, id);
  }
}

/**
 * Logins take no key, so they are sent only once.
 * @type {(path: string, body?: object) => Promise<any>}
 */
export async function auth(path, body) {
  const sending = { secret: secret.value, body, signal: AbortSignal.timeout(RETRY_FOR_MS) };
  return (await exchange(`${host.value.url}/auth/${path}`, sending)).result;
}

export function openSocket() {
  const socket = new WebSocket(`${host.value.url.replace(/^http/, "ws")}/v1/socket`, [
    "luc",
    `bearer.${secret.value}`,
  ]);
  socket.binaryType = "arraybuffer";
  return socket;
}
