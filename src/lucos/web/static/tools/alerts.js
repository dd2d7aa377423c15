// What is wrong or was, and who is told.

import { Action, Badge, dateTime, html, luc, may, Note, Page, post, shortNames, useQuery } from "../kit.js";
import { withFix } from "./doctor.js";
import { option, words } from "./forms.js";
import { Listing, rowActions } from "./listing.js";

const IMPLICIT_TLS_PORT = 465;
/** @type {Record<string, string>} */
const TONES = { firing: "bad", pending: "warn", over: "ok" };

/** @type {Tools.Column<Luc.AlertRow>[]} */
const ALERT_COLUMNS = [
  { title: "State", cell: ({ state }) => html`<${Badge} tone=${TONES[state]}>${state}<//>` },
  { title: "About", cell: (alert) => shortNames(alert.subject) },
  { title: "Problem and fix", cell: withFix },
  { title: "Since", cell: (alert) => dateTime(alert.since_s), wide: true },
  { title: "Until", cell: (alert) => (alert.over_s ? dateTime(alert.over_s) : ""), wide: true },
];

/** @type {Tools.Column<Luc.ReceiverRow>[]} */
const RECEIVER_COLUMNS = [
  { title: "Receiver", cell: ({ name }) => html`<strong>${name}</strong>` },
  {
    title: "Way",
    cell: ({ way, where, error }) =>
      html`${way} to ${where} ${error && html`<${Note} tone="bad">${error}<//>`}`,
  },
  { title: "Skips", cell: ({ skip }) => skip.join(", "), wide: true },
  { title: "", cell: ({ name }) => may("govern") && rowActions(trial(name), removal(name)) },
];

export default function Alerts() {
  const receivers = useQuery("receivers", {});
  const unwatched = receivers.data?.length === 0;
  const alerts = useQuery("alerts", receivers.data?.length || receivers.error ? { all: true } : null);
  const rows = alerts.data?.toSorted(
    (a, b) => Math.sign(a.over_s) - Math.sign(b.over_s) || b.since_s - a.since_s,
  );
  return html`<${Page} title="Alerts" subtitle="A message when a problem starts, and when it is resolved">
    ${
      unwatched
        ? html`<${Note} tone="warn">No host looks for trouble until alerts have a receiver.<//>`
        : html`<${Listing}
            title="The last 7 days"
            query=${alerts}
            rows=${rows}
            columns=${ALERT_COLUMNS}
            empty="There was no alert."
            command=${luc("alert", "ls", "--all")}
          />`
    }
    <${Listing}
      key="receivers"
      title="Receivers"
      actions=${[WEBHOOK, MAIL].map((action) => html`<${Action} small needs="govern" ...${action} />`)}
      query=${receivers}
      columns=${RECEIVER_COLUMNS}
      empty="Nobody gets alerts."
      command=${luc("alert", "receivers")}
    />
  <//>`;
}

const NAME = {
  name: "name",
  label: "Name",
  value: "",
  required: true,
  hint: "It replaces a receiver of this name",
};
const TESTED = "It is added if a test message gets through.";

/** @type {Tools.Action} */
const WEBHOOK = {
  label: "Add webhook",
  title: "Send alerts to a webhook",
  text: TESTED,
  fields: [
    NAME,
    { name: "secret", label: "URL", type: "url", value: "", required: true, autocomplete: "off" },
  ],
  command: ({ name }) => luc("alert", "add", name || "NAME", "--webhook"),
  run: ({ name, secret }, options) => post("addreceiver", { name, secret }, options),
};

/** @type {Tools.Action} */
const MAIL = {
  label: "Add mail",
  title: "Send alerts by mail",
  text: TESTED,
  fields: [
    NAME,
    { name: "to", label: "Addresses", value: "", required: true },
    { name: "server", label: "Mail server", value: "", required: true },
    {
      name: "port",
      label: "Port",
      type: "number",
      value: "587",
      required: true,
      hint: "Mail is always encrypted",
    },
    { name: "user", label: "User", value: "", autocomplete: "off" },
    { name: "secret", label: "Password", type: "password", value: "", autocomplete: "new-password" },
  ],
  command: ({ name, to, server, port, user }) =>
    luc(
      "alert",
      "add",
      name || "NAME",
      ...option("--mail", ...words(to)),
      "--server",
      `${server || "HOST"}:${port}`,
      ...option("--user", user),
    ),
  run: ({ name, to, server, port, user, secret }, options) => {
    const tls = Number(port) === IMPLICIT_TLS_PORT ? "implicit" : "starttls";
    return post(
      "addreceiver",
      { name, secret, mail: { to: words(to), server, port: Number(port), tls, user, sender: "" } },
      options,
    );
  },
};

/** @param {string} name @returns {Tools.Action} */
const trial = (name) => ({
  label: "Test",
  title: `Send ${name} a test message`,
  command: () => luc("alert", "test", name),
  run: (_, options) => post("tryreceiver", { name }, options),
});

/** @param {string} name @returns {Tools.Action} */
const removal = (name) => ({
  label: "Remove",
  title: `Remove receiver ${name}`,
  text: "It gets no more alerts, and the cluster forgets its secret.",
  danger: true,
  command: () => luc("alert", "rm", name),
  run: (_, options) => post("removereceiver", { name }, options),
});
