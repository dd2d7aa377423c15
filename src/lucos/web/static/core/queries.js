/** Reads that stay up to date while their view is shown. */

import { get } from "./api.js";
import { ApiError } from "./http.js";
import { useEffect, useState } from "./preact.js";
import { secret } from "./session.js";
import { Store } from "./store.js";

/** They answer from the last survey, unless they are asked for a fresh one. */
const SURVEYED = ["overview", "vmwindow", "hostwindow"];
const changes = new Store(0);

/** Has all polls read again, after an action. */
export const refresh = () => changes.set(changes.value + 1);

/**
 * Reads now, and `everyMs` after each end while the tab is visible. Returns the function that stops it.
 * @param {(signal: AbortSignal, changed: boolean) => Promise<void>} read
 * @param {number} everyMs 0 for once
 */
export function poll(read, everyMs) {
  let [round, timer] = [new AbortController(), 0];
  function stop() {
    round.abort();
    clearTimeout(timer);
  }
  async function begin(changed = false) {
    stop();
    const { signal } = (round = new AbortController());
    if (secret.value) await read(signal, changed);
    if (everyMs && !signal.aborted) timer = setTimeout(next, everyMs);
  }
  function next() {
    if (document.hidden) timer = setTimeout(next, 500);
    else begin();
  }
  const unsubscribe = changes.subscribe(() => everyMs && begin(true));
  begin();
  return () => {
    unsubscribe();
    stop();
  };
}

/**
 * @template T
 * @typedef {{data?: T, error?: ApiError, warnings: string[], loading?: boolean}} Query
 */

/**
 * @template {keyof Luc.Results} Op
 * @param {Op} op
 * @param {Record<string, any> | null} args null asks nothing
 * @param {{everyMs?: number, keep?: boolean, site?: string}} options `keep` shows the data of earlier arguments until the new come
 * @returns {Query<Luc.Results[Op]> & {reload: () => void}}
 */
export function useQuery(op, args = {}, { everyMs = 5000, keep = false, site } = {}) {
  const key = JSON.stringify([op, args, site]);
  const [state, setState] = useState(/** @type {Query<any> & {key?: string}} */ ({ warnings: [] }));
  const [reloads, setReloads] = useState(0);
  useEffect(() => {
    if (!args) return;
    return poll(async (signal, changed) => {
      try {
        let warnings = /** @type {string[]} */ ([]);
        const asked = changed && SURVEYED.includes(op) ? { ...args, fresh: true } : args;
        const data = await get(op, asked, { signal, site, onWarnings: (told) => (warnings = told) });
        if (!signal.aborted) setState({ key, data, warnings });
      } catch (thrown) {
        if (signal.aborted) return;
        const error = ApiError.of(thrown);
        const gone = [403, 404].includes(error.status);
        setState((old) => ({
          key,
          error,
          warnings: [],
          data: old.key === key && !gone ? old.data : undefined,
        }));
      }
    }, everyMs);
  }, [key, everyMs, reloads]);
  const current = state.key === key;
  return {
    ...(current || keep ? state : { warnings: [] }),
    loading: Boolean(args) && (!current || Boolean(state.loading)),
    reload() {
      setState((old) => ({ ...old, loading: true }));
      setReloads((old) => old + 1);
    },
  };
}

/** The shell polls it for all views. */
export const overview = new Store(/** @type {Query<Luc.LucOverview>} */ ({ warnings: [] }));
