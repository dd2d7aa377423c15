/** The history of load: of a VM, a host or the cluster. */

import {
  allSites,
  Card,
  Choice,
  Empty,
  homeSite,
  html,
  Loaded,
  mib,
  setQuery,
  useLayoutEffect,
  useQuery,
  useRef,
} from "../../kit.js";
import uPlot from "../../vendor/uplot/uplot.js";

const SPANS = [
  ["", "Hour"],
  ["day", "Day"],
  ["week", "Week"],
];
const HEIGHT_PX = 150;
// A canvas does not follow the theme, so these suit both.
const [BLUE, AMBER, GREY, GRID] = ["#4f7cf0", "#d08a16", "#7d8798", "#7d879826"];
const USED = { stroke: BLUE, fill: `${BLUE}22`, width: 1.5 };
const CAPACITY = { label: "capacity", stroke: GREY, dash: [4, 4] };

/** @typedef {{title: string, format: (value: number) => string, steps?: number[], lines: Record<string, uPlot.Series>}} Kind */
/** @type {Kind[]} */
const KINDS = [
  {
    title: "CPU, in cores",
    format: (pct) => (pct / 100).toLocaleString("en", { maximumFractionDigits: 2 }),
    lines: {
      cpu_demand_pct: { label: "wanted", stroke: AMBER },
      cpu_used_pct: { label: "used", ...USED },
      cpu_capacity_pct: CAPACITY,
    },
  },
  {
    title: "Memory",
    format: mib,
    steps: Array.from({ length: 40 }, (_, power) => 2 ** power),
    lines: { memory_used_mib: { label: "used", ...USED }, memory_capacity_mib: CAPACITY },
  },
];

/** @param {{of?: {vm?: string, node?: string}, span?: string}} props */
export function LoadPlots({ of, span = "" }) {
  const history = useQuery("loadhistory", { ...of, span }, { everyMs: 15_000, keep: true });
  /** @param {Luc.LoadSeries} series */
  const plots = (series) =>
    series.cpu_demand_pct.some((value) => value !== null)
      ? html`<div class="plots">${KINDS.map((kind) => html`<${Plot} kind=${kind} series=${series} />`)}</div>`
      : html`<${Empty}>No load is recorded for this time yet.<//>`;
  return html`<${Card}
    title=${of?.vm || of?.node || !allSites() ? "Load" : `Load in ${homeSite()}`}
    actions=${html`<${Choice} label="Time span" options=${SPANS} value=${span} onValue=${(span) => setQuery({ span })} />`}
  >
    <${Loaded} query=${history}>${plots}<//>
  <//>`;
}

/** @type {(kind: Kind, width: number) => uPlot.Options} */
function optionsOf({ format, steps, lines }, width) {
  const axis = {
    stroke: GREY,
    font: "11px sans-serif",
    ticks: { show: false },
    grid: { stroke: GRID, width: 1 },
  };
  const value = (_, each) => (each === null ? "" : format(each));
  return {
    width,
    height: HEIGHT_PX,
    cursor: { y: false, drag: { x: false } },
    scales: { y: { range: (_, __, highest) => [0, (highest || 1) * 1.05] } },
    axes: [
      {
        ...axis,
        size: 24,
        space: 60,
        grid: { show: false },
        values: [
          [86400, "{MMM} {D}"],
          [1, "{HH}:{mm}"],
        ],
      },
      { ...axis, size: 58, incrs: steps, values: (_, marks) => marks.map(format) },
    ],
    series: [
      { label: "at", value: "{HH}:{mm}" },
      ...Object.values(lines).map((line) => ({ ...line, value, points: { show: false } })),
    ],
  };
}

/** @param {{kind: Kind, series: Luc.LoadSeries}} props */
function Plot({ kind, series }) {
  const frame = useRef(/** @type {HTMLElement | null} */ (null));
  const plot = useRef(/** @type {uPlot | null} */ (null));
  useLayoutEffect(() => {
    const element = /** @type {HTMLElement} */ (frame.current);
    const made = (plot.current = new uPlot(optionsOf(kind, element.clientWidth), [], element));
    const resized = new ResizeObserver(() =>
      requestAnimationFrame(() => made.setSize({ width: element.clientWidth, height: HEIGHT_PX })),
    );
    resized.observe(element);
    return () => {
      resized.disconnect();
      made.destroy();
    };
  }, []);
  useLayoutEffect(() => {
    const times = series.cpu_demand_pct.map((_, index) => series.start_s + index * series.step_s);
    // A young history would be a sliver at the right edge.
    const first = Math.max(
      0,
      Math.min(
        series.cpu_demand_pct.findIndex((value) => value !== null),
        Math.floor(times.length * 0.8),
      ),
    );
    plot.current?.setData([
      times.slice(first),
      ...Object.keys(kind.lines).map((name) => series[name].slice(first)),
    ]);
  }, [series]);
  const peaks = Object.entries(kind.lines).map(
    ([name, { label }]) => `${label} up to ${kind.format(Math.max(...series[name]))}`,
  );
  return html`<figure>
    <figcaption class="muted">${kind.title}</figcaption>
    <div ref=${frame} role="img" aria-label="${kind.title}: ${peaks.join(", ")}"></div>
  </figure>`;
}
