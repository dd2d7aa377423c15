/** Events as they come. The cursor works on any host, so a failover loses and repeats none. */

import {
  ApiError,
  Badge,
  dateTime,
  get,
  html,
  Loaded,
  overview,
  poll,
  readable,
  Table,
  useEffect,
  useState,
} from "../../kit.js";
import { hostLink } from "./cells.js";
import { Filter, Search } from "./window-table.js";

const KEPT_MAX = 5000;
const PAGE_EVENTS = 1000;
const SINCE_S = { hour: 3600, day: 86400, week: 7 * 86400 };
const BAD = /failed|crashed|hung|lost|dead|fenced|damaged|\.stuck/;
const WORRYING = /warning|refused|at-risk|suspected|unresolved|silent|(violation|condition)\.start/;

/** @type {import("../../kit.js").Column<Luc.Event>[]} */
const COLUMNS = [
  { title: "Time", cell: (event) => html`<time>${dateTime(event.time_s)}</time>` },
  { title: "Host", wide: true, cell: (event) => hostLink(event.node) },
  {
    title: "Kind",
    wide: true,
    cell: ({ kind }) =>
      html`<${Badge} tone=${BAD.test(kind) ? "bad" : WORRYING.test(kind) ? "warn" : ""}>${kind}<//>`,
  },
  {
    title: "What happened",
    cell: ({ subject, text }) =>
      html`<span class="event">${readable(text.includes(subject) ? text : `${subject}: ${text}`)}</span>`,
  },
  { title: "By", wide: true, cell: (event) => event.data.by },
];

/** @type {(spanS: number, about: (event: Luc.Event) => boolean) => import("../../kit.js").Query<Luc.Event[]>} */
function useEvents(spanS, about) {
  const [state, setState] = useState(/** @type {ReturnType<typeof useEvents>} */ ({ warnings: [] }));
  useEffect(() => {
    const since_s = (overview.value.data?.time_s ?? Date.now() / 1000) - spanS;
    const missed = new Set();
    let [cursor, data] = ["", /** @type {Luc.Event[]} */ ([])];
    return poll(async (signal) => {
      try {
        for (let more = true; more;) {
          const page = await get("readevents", { cursor, since_s }, { signal });
          signal.throwIfAborted();
          [cursor, more] = [page.cursor, page.events.length >= PAGE_EVENTS];
          data = [...page.events.filter(about).reverse(), ...data]
            .sort((a, b) => b.time_s - a.time_s)
            .slice(0, KEPT_MAX);
          page.missed.forEach((name) => missed.add(name));
          const warnings = [];
          if (page.silent.length)
            warnings.push(`No answer from ${page.silent.join(", ")}. Those events come later.`);
          if (missed.size) warnings.push(`Some events of ${[...missed].join(", ")} are missing.`);
          if (data.length === KEPT_MAX) warnings.push(`Only the latest ${KEPT_MAX} events are here.`);
          setState({ data, warnings });
        }
      } catch (error) {
        if (!signal.aborted) setState((old) => ({ ...old, error: ApiError.of(error) }));
      }
    }, 3000);
  }, [spanS]);
  return state;
}

/** @param {{query: Record<string, string>, about?: (event: Luc.Event) => boolean}} props */
export function EventTable({ query, about = () => true }) {
  const events = useEvents(SINCE_S[query.time] ?? SINCE_S.day, about);
  const words = (query.search ?? "").toLowerCase().split(/\s+/);
  /** @param {Luc.Event} event */
  function matches({ node, kind, subject, text, data }) {
    const all = [node, kind, subject, text, data.by].join(" ").toLowerCase();
    return (
      words.every((word) => all.includes(word)) && (!query.kind || BAD.test(kind) || WORRYING.test(kind))
    );
  }
  return html`<div class="row">
      <${Search} label="Search events" query=${query} />
      <${Filter} name="kind" all="All kinds" options=${[["trouble", "Trouble only"]]} query=${query} />
      <${Filter}
        name="time"
        all="Last day"
        options=${[
          ["hour", "Last hour"],
          ["week", "Last week"],
        ]}
        query=${query}
      />
    </div>
    <${Loaded} query=${events}
      >${(all) => html`<${Table} label="Events" rows=${all.filter(matches)} rowKey=${(event) => event} columns=${COLUMNS} empty="No such event in this time." />`}<//
    >`;
}
