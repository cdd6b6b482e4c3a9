// A timeline of log entries, with one lane per database.

import { path } from "./api.js";
import { nameOf, roundTimes, svg } from "./chart.js";
import { count, h, number } from "./dom.js";

// The busiest databases get their own lane, and the rest share one.
const LANES_MAX = 10;
// Minimum time span shown, in milliseconds.
const SPAN_MIN = 5_000;
// Special lanes. They cannot collide with database names, which contain no slash.
const [CLUSTER, OTHERS] = ["/cluster", "/others"];

export const hasFailed = ({ outcome }) => outcome !== undefined && outcome !== "ok";
const timeOf = (entry) => Date.parse(entry.time);

// Returns the elements of a timeline about `width` pixels wide. Clicking a bar calls `choose` with its entries.
export function timeline(entries, width, choose) {
  entries = entries.filter((entry) => timeOf(entry) > 0);
  if (entries.length === 0) return [];
  const end = entries.reduce((last, entry) => Math.max(last, timeOf(entry)), 0) + 1;
  const start = entries.reduce((first, entry) => Math.min(first, timeOf(entry)), end - SPAN_MIN);
  const fraction = (time) => (time - start) / (end - start);
  const columns = Math.max(20, Math.floor(width / 9));
  const ticks = roundTimes(start, end, width / 120).map(([time, text]) => ({ x: `${100 * fraction(time)}%`, text }));
  const lanes = lanesOf(entries).map(([name, own]) => {
    return { name, own, bars: [...Map.groupBy(own, (entry) => Math.floor(fraction(timeOf(entry)) * columns))] };
  });
  const most = Math.max(...lanes.flatMap(({ bars }) => bars.map(([, own]) => own.length)));

  function bar([column, own]) {
    const height = 30 + 60 * Math.sqrt(own.length / most);
    const [x, width] = [column, 0.8].map((part) => `${(100 * part) / columns}%`);
    const box = { x, width, y: `${(100 - height) / 2}%`, height: `${height}%`, rx: 1.5 };
    const rect = svg("rect", { ...box, class: own.some(hasFailed) ? "failed" : "" }, svg("title", {}, about(own)));
    rect.addEventListener("click", () => choose(own));
    return rect;
  }

  const grid = () => ticks.map(({ x }) => svg("line", { x1: x, x2: x, y1: 0, y2: "100%" }));
  const isDatabase = (name) => name !== CLUSTER && name !== OTHERS;
  return [
    ...lanes.flatMap(({ name, own, bars }) => [
      isDatabase(name)
        ? h("a", { href: path`#/log/${name}`, title: `Show only ${name}` }, name)
        : h("span", {}, name.slice(1)),
      svg("svg", { class: isDatabase(name) ? "colour-0" : "colour-7" }, ...grid(), ...bars.map(bar)),
      h("small", { class: "number" }, number(own.length)),
    ]),
    svg("svg", { class: "times" }, ...ticks.map(({ x, text }) => svg("text", { x, y: 15 }, text))),
  ];
}

// Returns [name, entries] pairs sorted by name. Entries for databases that the account cannot read have no name.
function lanesOf(entries) {
  const laneOf = ({ db, kind }) => db ?? (kind === "noop" || kind === "configuration" ? CLUSTER : OTHERS);
  const busiest = [...Map.groupBy(entries, laneOf)].sort(([, a], [, b]) => b.length - a.length).slice(0, LANES_MAX);
  const named = new Set([CLUSTER, ...busiest.map(([name]) => name)]);
  const lanes = Map.groupBy(entries, (entry) => (named.has(laneOf(entry)) ? laneOf(entry) : OTHERS));
  const rank = (name) => [CLUSTER, OTHERS].indexOf(name);
  return [...lanes].sort(([a], [b]) => rank(a) - rank(b) || a.localeCompare(b));
}

function about(entries) {
  const failed = entries.filter(hasFailed).length;
  const what = count(entries.length, "entry", "entries") + (failed > 0 ? `, ${number(failed)} failed` : "");
  return `${nameOf(timeOf(entries[0]), true)}: ${what}`;
}
