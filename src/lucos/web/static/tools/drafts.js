// What a user has typed and not yet sent. It may have secrets, so it lasts only as long as the tab.

import { homeSite, identity, otherSite, useState } from "../kit.js";

/** @param {string} name */
const keyOf = (name, site = otherSite) =>
  `luc.draft${site === homeSite() ? "" : site}/${identity.value?.name}/${name}`;

/** Says whether the browser has kept it. @param {string} name @param {object | null} draft */
export function saveDraft(name, draft, site = otherSite) {
  try {
    sessionStorage.removeItem(keyOf(name, site));
    if (draft) sessionStorage.setItem(keyOf(name, site), JSON.stringify(draft));
    return true;
  } catch {
    return false;
  }
}

/** @param {string} name */
export function loadDraft(name, site = otherSite) {
  return JSON.parse(sessionStorage.getItem(keyOf(name, site)) ?? "null");
}

/**
 * @template {{}} T
 * @param {string} name
 * @param {T} blank what it is until the first change
 */
export function useDraft(name, blank) {
  const [state, setState] = useState(() => ({
    typed: /** @type {T | null} */ (loadDraft(name)),
    kept: true,
  }));
  return {
    draft: { ...blank, ...state.typed },
    edited: Boolean(state.typed),
    kept: state.kept,
    /** @param {Partial<T>} changes */
    change: (changes) =>
      setState((before) => {
        const typed = { ...blank, ...before.typed, ...changes };
        return { typed, kept: saveDraft(name, typed) };
      }),
    discard: () => setState({ typed: null, kept: saveDraft(name, null) }),
  };
}
