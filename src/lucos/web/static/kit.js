/** All that views are built from. */

export * from "./core/api.js";
export * from "./core/format.js";
export * from "./core/preact.js";
export * from "./core/queries.js";
export * from "./core/router.js";
export * from "./core/site.js";
export * from "./core/store.js";
export * from "./core/words.js";
export { ApiError } from "./core/http.js";
export { chosenOwner, host, identity, logIn, may, replaceSession, seesAll } from "./core/session.js";
export { perform } from "./core/tasks.js";
export * from "./ui/action.js";
export * from "./ui/field.js";
export * from "./ui/layout.js";
export * from "./ui/marks.js";
export * from "./ui/notes.js";
export * from "./ui/owner.js";
export * from "./ui/table.js";
