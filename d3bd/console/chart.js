// SVG line and bar charts with axes, a legend and a tooltip.

import { h, size } from "./dom.js";

// Number of series colours defined in chart.css.
const COLOURS = 8;
// Approximate width of an axis character, and the top and bottom margins, in pixels.
const [CHARACTER, ABOVE, BELOW] = [6.6, 16, 22];
// Maximum length of a bar label, in characters.
const LABEL_MAX = 16;
// Tick intervals for a time axis, in seconds.
const DAY = 86_400;
const TIME_STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 180, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200, DAY];

const SHORT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 6 });
const EXACT = new Intl.NumberFormat("en", { maximumSignificantDigits: 15 });
const MOMENT = new Intl.DateTimeFormat("en-CA", { dateStyle: "short", timeStyle: "medium", hourCycle: "h23" });

// Creates a chart that fills the width of its parent.
//
//   kind    "line" or "bar"
//   x       numbers or labels; with `time`, milliseconds since the Unix epoch
//   series  [{ name, values, colour }]: a number or null for each x, and an optional colour index
//   unit    suffix for values; "B" formats them as bytes
//   marks   [{ x, label, title }]: vertical lines; `title` is shown in the tooltip
//
// The element has an update() method that takes the same options.
export function chart(options) {
  const picture = svg("svg", { "aria-hidden": "true" });
  const cursor = svg("g", { class: "cursor" });
  const tip = h("div", { class: "tip", role: "status", hidden: true });
  const area = h("div", { class: "area", tabindex: 0, role: "group" }, picture, tip);
  const legend = h("figcaption", {});
  const figure = h("figure", { class: "chart" }, area, legend);
  let plot;
  // Index of the x value that the tooltip shows.
  let chosen;

  function draw() {
    if (area.clientWidth === 0) return;
    plot = layOut(options, area.clientWidth, area.clientHeight);
    picture.replaceChildren(...axes(plot), ...plot.series.map((one, index) => shape(plot, one, index)), cursor);
    choose(chosen);
  }

  function choose(index) {
    chosen = plot?.order.includes(index) ? index : undefined;
    tip.hidden = chosen === undefined;
    cursor.replaceChildren(...(tip.hidden ? [] : pointer(plot, chosen)));
    if (tip.hidden) return;
    tip.replaceChildren(...valuesAt(plot, chosen));
    const at = plot.positions[chosen];
    const tipLeft = at > area.clientWidth / 2 ? at - tip.offsetWidth - 12 : at + 12;
    tip.style.left = `${Math.max(0, Math.min(tipLeft, area.clientWidth - tip.offsetWidth))}px`;
  }

  const follow = ({ clientX }) => plot && choose(nearest(plot, clientX - area.getBoundingClientRect().left));
  for (const type of ["pointermove", "pointerdown"]) area.addEventListener(type, follow);
  // On touch screens, pointerleave fires as soon as the finger lifts.
  area.addEventListener("pointerleave", ({ pointerType }) => pointerType === "mouse" && choose(undefined));
  area.addEventListener("blur", () => choose(undefined));
  area.addEventListener("keydown", (event) => {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (!step || !plot) return;
    event.preventDefault();
    choose(chosen === undefined ? plot.order.at(-1) : (plot.order[plot.order.indexOf(chosen) + step] ?? chosen));
  });
  new ResizeObserver(draw).observe(area);

  figure.update = (next) => {
    options = next;
    area.ariaLabel = `Chart of ${options.series.map(({ name }) => name).join(", ")}. Arrow keys show its values.`;
    legend.replaceChildren(...options.series.map((one, index) => key(one.name, colourOf(one, index))));
    draw();
  };
  figure.update(options);
  return figure;
}

// A legend entry: a coloured dot and the series name.
export const key = (name, colour) => h("span", { class: `key colour-${colour % COLOURS}` }, name);

const colourOf = ({ colour }, index) => (colour ?? index) % COLOURS;

// Like h(), for SVG elements.
export function svg(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

// Computes the layout. `positions` holds each x's horizontal position, and `order` their indexes from left to right.
function layOut({ kind = "line", x, series, time = false, unit = "", marks = [] }, width, height) {
  const [low, high] = extent([0, ...series.flatMap(({ values }) => values)]);
  const levels = roundValues(low, high > low ? high : low + 1, height / 50, unit === "B");
  const isLarge = unit !== "B" && high - low >= 10_000;
  const texts = levels.map((level) => quantity(level, unit, isLarge ? SHORT : EXACT));
  const left = Math.max(6, ...texts.map((text) => text.length)) * CHARACTER + 10;
  const [right, bottom] = [width - 8, height - BELOW];
  const heightOf = scale(levels[0], levels.at(-1), bottom, ABOVE);
  const horizontal = kind === "line" && x.every(Number.isFinite) ? numberLine : bands;
  const { positions, positionOf, labels, band } = horizontal(x, time, left, right);
  return {
    ...{ kind, x, series, time, unit, left, right, bottom, heightOf, positions, band, labels, width },
    order: [...x.keys()].sort((a, b) => positions[a] - positions[b]),
    levels: levels.map((level, index) => [heightOf(level), texts[index]]),
    marks: marks.map((mark) => ({ ...mark, at: positionOf(mark.x) })).filter(({ at }) => at >= left && at <= right),
  };
}

// A linear axis.
function numberLine(x, time, left, right) {
  const [low, high] = extent(x);
  const positionOf = high > low ? scale(low, high, left, right) : () => (left + right) / 2;
  const most = (right - left) / 70;
  let labels = x.slice(0, 1).map((only) => [only, nameOf(only, time)]);
  if (high > low && time) labels = roundTimes(low, high, most);
  else if (high > low) {
    const fits = (value) => value >= low && value <= high && (Number.isInteger(value) || !x.every(Number.isInteger));
    const values = roundValues(low, high, most).filter(fits);
    labels = values.map((value) => [value, String(value)]);
  }
  return { positions: x.map(positionOf), positionOf, labels: labels.map(([value, text]) => [positionOf(value), text]) };
}

// A categorical axis with equal-width bands.
function bands(x, time, left, right) {
  const band = (right - left) / x.length;
  const positions = x.map((_, index) => left + (index + 0.5) * band);
  const names = x.map((value) => nameOf(value, time));
  const longest = extent(names.map((name) => name.length))[1];
  // Label every band if a few characters fit. Otherwise label only some, at greater length.
  const fitting = Math.floor(band / CHARACTER) - 1;
  const length = time ? longest : Math.min(longest, fitting >= 5 ? fitting : LABEL_MAX);
  const every = Math.ceil(((length + 1) * CHARACTER) / band);
  const cut = (name) => (name.length > length ? `${name.slice(0, length - 1)}…` : name);
  const labels = names.flatMap((name, index) => (index % every === 0 ? [[positions[index], cut(name)]] : []));
  return { positions, positionOf: (value) => positions[x.indexOf(value)], labels, band };
}

const scale = (low, high, from, to) => (value) => from + ((value - low) / (high - low)) * (to - from);

function extent(values) {
  const numbers = values.filter(Number.isFinite);
  return [numbers.reduce((a, b) => Math.min(a, b), Infinity), numbers.reduce((a, b) => Math.max(a, b), -Infinity)];
}

// Returns about `most` evenly spaced round values that cover a range.
function roundValues(low, high, most, bytes = false) {
  const least = (high - low) / Math.max(2, most);
  const base = bytes ? 1024 ** Math.max(0, Math.floor(Math.log2(least) / 10)) : 1;
  const power = 10 ** Math.floor(Math.log10(least / base)) * base;
  const step = [1, 2, 5, 10].map((factor) => factor * power).find((step) => step >= least) ?? least;
  const first = Math.floor(low / step);
  const length = Math.ceil(high / step) - first + 1;
  return Array.from({ length }, (_, index) => Number(((first + index) * step).toPrecision(15)));
}

// Returns at most `most` round times in a range, with labels in the local time zone.
export function roundTimes(low, high, most) {
  const least = (high - low) / 1000 / Math.max(1, most);
  const step = 1000 * (TIME_STEPS.find((step) => step >= least) ?? Math.ceil(least / DAY) * DAY);
  const offset = new Date(low).getTimezoneOffset() * 60_000;
  const times = [];
  for (let time = Math.ceil((low - offset) / step) * step + offset; time <= high; time += step) {
    const [date, clock] = nameOf(time, true).split(" ");
    const isDate = step >= DAY * 1000 || (step >= 3_600_000 && clock === "00:00:00");
    times.push([time, isDate ? date : clock.slice(0, step < 60_000 ? 8 : 5)]);
  }
  return times;
}

// Formats an x value.
export function nameOf(value, time) {
  const isTime = time && typeof value === "number" && !Number.isNaN(new Date(value).getTime());
  return isTime ? MOMENT.format(value).replace(",", "") : String(value);
}

function quantity(value, unit, format = EXACT) {
  if (!Number.isFinite(value)) return "–";
  return unit === "B" ? size(value).replace(".0 ", " ") : `${format.format(value)} ${unit}`.trim();
}

function axes({ width, left, right, bottom, levels, labels, marks }) {
  const line = (x1, y1, x2, y2, kind) => svg("line", { x1, y1, x2, y2, class: kind });
  const text = (x, y, kind, content) =>
    svg("text", { x: Math.min(x, width - (content.length * CHARACTER) / 2), y, class: kind }, content);
  // Of marks that are close together, only the last is labelled.
  const labelFits = ({ at, label }) =>
    label && !marks.some((other) => other.at > at && other.at - at < label.length * 1.5 * CHARACTER);
  return [
    ...levels.flatMap(([y, name]) => [line(left, y, right, y, "level"), text(left - 6, y + 4, "beside", name)]),
    ...labels.flatMap(([x, name]) => [line(x, bottom, x, bottom + 4, "level"), text(x, bottom + 16, "", name)]),
    ...marks.map(({ at }) => line(at, ABOVE - 3, at, bottom, "mark")),
    ...marks.filter(labelFits).map(({ at, label }) => text(at, 10, "mark", label)),
  ];
}

// Draws a series' line or bars as one path.
function shape({ kind, series, order, positions, band, heightOf }, one, number) {
  const has = (rank) => Number.isFinite(one.values[order[rank]]);
  const steps = order.map((index, rank) => {
    if (!has(rank)) return "";
    const [x, y] = [positions[index], heightOf(one.values[index]).toFixed(1)];
    if (kind === "bar") {
      const width = Math.min((band * 0.8) / series.length, 60);
      return `M${x + (number - series.length / 2) * width},${heightOf(0)}V${y}h${width}V${heightOf(0)}z`;
    }
    if (has(rank - 1)) return `L${x.toFixed(1)},${y}`;
    // An isolated value is drawn as a dot.
    return has(rank + 1) ? `M${x.toFixed(1)},${y}` : `M${x - 1},${y}a1,1 0 0 0 2,0a1,1 0 0 0 -2,0`;
  });
  return svg("path", { d: steps.join(""), class: `${kind} colour-${colourOf(one, number)}` });
}

function nearest({ order, positions }, at) {
  const distance = (index) => Math.abs(positions[index] - at);
  return order.reduce((best, index) => (distance(index) < distance(best) ? index : best), 0);
}

// Highlights the selected x in the plot.
function pointer({ kind, series, positions, band, bottom, heightOf }, index) {
  const x = positions[index];
  if (kind === "bar") return [svg("rect", { x: x - band / 2, y: ABOVE, width: band, height: bottom - ABOVE })];
  const dot = (one, number) =>
    Number.isFinite(one.values[index])
      ? svg("circle", { cx: x, cy: heightOf(one.values[index]), r: 3.5, class: `colour-${colourOf(one, number)}` })
      : [];
  return [svg("line", { x1: x, y1: ABOVE, x2: x, y2: bottom }), ...series.flatMap(dot)];
}

function valuesAt(plot, index) {
  const { x, series, time, unit, marks, positions } = plot;
  const near = marks.filter(({ at }) => Math.abs(at - positions[index]) < 8 || nearest(plot, at) === index);
  const row = (one, number) =>
    h("div", {}, key(one.name, colourOf(one, number)), h("b", {}, quantity(one.values[index], unit)));
  return [
    h("small", {}, nameOf(x[index], time)),
    ...series.map(row),
    ...near.map(({ label, title }) => h("div", { class: "mark" }, title ?? label)),
  ];
}
