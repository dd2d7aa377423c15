// Fields that the forms for users and tokens share.

export const ROLES = [
  ["look", "viewer: sees the cluster, changes nothing"],
  ["operate", "operator: its own VEs, within a quota"],
  ["govern", "admin: the same rights as root on a host"],
];

/** The display name of a stored role, or of the role with these permissions. @param {string[]} values */
export const roleName = (...values) =>
  ROLES.filter(([value]) => values.includes(value))
    .map(([, label]) => label.split(":")[0])
    .pop() ?? "none";

export const NAME = {
  name: "name",
  label: "Name",
  value: "",
  required: true,
  pattern: "[a-z0-9][a-z0-9.\\-]{0,31}",
  hint: "Up to 32 small letters, digits, dots and hyphens",
};

const SECRET = { type: "password", value: "", required: true, minlength: 12, autocomplete: "new-password" };
export const NEW_PASSWORD = [
  { ...SECRET, name: "password", label: "New password", hint: "At least 12 characters" },
  { ...SECRET, name: "again", label: "Once more" },
];

/** @param {Record<string, string>} values those of `NEW_PASSWORD` */
export function newPassword({ password, again }) {
  if (password !== again) throw new Error("the two new passwords differ: type them again");
  return password;
}
