// Draws what the replicas have measured in the last hour.

import { getJson } from "./api.js";
import { chart, nameOf } from "./chart.js";
import { h, number, size } from "./dom.js";

const MINUTE = 60_000;
const SPANS = { "5 min": 5 * MINUTE, "15 min": 15 * MINUTE, "1 hour": 60 * MINUTE };
// A replica may get older samples later, after a restart or a partition. So all are fetched again from time to time.
const FETCH_ALL_EVERY = 30;
// How many changes of the leader are listed.
const LISTED_MAX = 5;

// The colour of a replica. The last one of chart.css is for the whole cluster.
export const colourOf = (id) => (id - 1) % 7;
const CLUSTER_COLOUR = 7;

// The cards of the page. `series` computes the curves from the steps. `now` sums up their newest values.
const CARDS = [
  rateCard("Writes a second", "writes"),
  rateCard("Reads a second", "reads"),
  latencyCard("Latency of writes", "writes"),
  latencyCard("Latency of reads", "reads"),
  { title: "Lag in entries", series: lags, now: (values) => number(Math.max(...values)) },
  {
    title: "Free disk",
    unit: "B",
    series: (steps) => byReplica(steps, (sample) => sample.disk_free_bytes),
    now: (values) => size(Math.min(...values)),
  },
  {
    title: "Size of the log",
    unit: "B",
    series: (steps) => byReplica(steps, (sample) => sample.log_bytes),
    now: (values) => size(Math.max(...values)),
  },
  {
    title: "Newest backup",
    unit: "s",
    series: (steps) => [{ name: "age", colour: CLUSTER_COLOUR, values: steps.map(backupAge) }],
    now: ([seconds]) => (seconds < 120 ? `${seconds.toFixed(1)} s ago` : `${number(Math.round(seconds / 60))} min ago`),
    absent: ({ backup }) => !backup && "There is no continuous backup. The setting backup.url starts one.",
  },
];

// Makes the part of the page that has the curves. Its method renew() fetches new samples and draws them.
export function curves() {
  let [samples, stepMs, rounds, cluster] = [[], 0, 0];
  const cards = CARDS.map(card);
  const leaders = h("p", { class: "hint" });
  const options = Object.keys(SPANS).map((name) => h("option", { selected: name === "1 hour" }, name));
  const span = h("select", { "aria-label": "Time shown", onchange: draw }, options);
  const head = h("div", { class: "head" }, h("h2", {}, "Measurements"), span);
  const element = h("section", { class: "curves" }, head, h("div", { class: "cards" }, cards), leaders);

  function draw() {
    const steps = stepsOf(samples, stepMs);
    const first = steps.findIndex(({ time }) => time >= steps.at(-1).time - SPANS[span.value]);
    const marks = elections(samples);
    for (const one of cards) one.show({ steps, first, marks, cluster });
    const listed = marks.slice(-LISTED_MAX).map(({ x, title }) => `${title} at ${nameOf(x, true).split(" ")[1]}.`);
    leaders.textContent = listed.length > 0 ? `Dashed lines mark changes of the leader. ${listed.join(" ")}` : "";
  }

  element.renew = async (now, signal) => {
    const known = rounds++ % FETCH_ALL_EVERY === 0 ? [] : samples;
    const since = known.length > 0 ? known.at(-1).time_ms - MINUTE / 2 : 0;
    const query = { since: new Date(since).toISOString() };
    const history = await getJson("v1/cluster/history", { query, signal });
    samples = [...known.filter(({ time_ms: time }) => time < since), ...history.samples];
    [stepMs, cluster] = [history.step_ms, now];
    draw();
  };
  return element;
}

function card({ title, unit, series: compute, now, absent }) {
  const newest = h("b", {});
  const note = h("p", { class: "empty" });
  const picture = chart({ x: [], series: [] });
  const element = h("div", { class: "card" }, h("header", {}, h("h3", {}, title), newest), note, picture);
  element.show = ({ steps, first, marks, cluster }) => {
    note.textContent = absent?.(cluster) || (steps.length === 0 ? "The first sample comes in a few seconds." : "");
    picture.hidden = note.textContent !== "";
    note.hidden = !picture.hidden;
    const shown = compute(steps, cluster).map((one) => ({ ...one, values: one.values.slice(first) }));
    const values = shown.map((one) => one.values.at(-1)).filter(Number.isFinite);
    newest.textContent = values.length > 0 ? now(values) : "–";
    const x = steps.slice(first).map(({ time }) => time);
    picture.update({ kind: "line", time: true, x, series: shown, unit, marks });
  };
  return element;
}

// Groups samples by their time. The steps have no gaps, and cover between two minutes and an hour.
function stepsOf(samples, stepMs) {
  if (samples.length === 0) return [];
  const byTime = Map.groupBy(samples, (sample) => sample.time_ms);
  let end = samples.at(-1).time_ms;
  // The newest samples of the other replicas may still be on their way. Without them, the sums would dip.
  if (byTime.get(end).length < byTime.get(end - stepMs)?.length) end -= stepMs;
  const start = Math.max(Math.min(samples[0].time_ms, end - 2 * MINUTE), end - SPANS["1 hour"]);
  const times = Array.from({ length: (end - start) / stepMs + 1 }, (_, index) => start + index * stepMs);
  return times.map((time) => ({ time, samples: byTime.get(time) ?? [] }));
}

// A curve for each replica that has a sample.
function byReplica(steps, valueOf) {
  const ids = [...new Set(steps.flatMap(({ samples }) => samples.map(({ replica }) => replica)))];
  return ids
    .sort((a, b) => a - b)
    .map((id) => {
      const own = steps.map(({ samples }) => samples.find(({ replica }) => replica === id));
      const values = own.map((sample) => (sample && valueOf(sample)) ?? null);
      return { id, name: `replica ${id}`, colour: colourOf(id), values };
    });
}

const sum = (values) => values.reduce((total, value) => total + value, 0);
const rounded = (value) => (value < 100 ? Number(value.toPrecision(3)) : Math.round(value));

function rateCard(title, kind) {
  const rate = (sample) => sample[kind]?.per_second ?? 0;
  const total = ({ samples }) => (samples.length > 0 ? rounded(sum(samples.map(rate))) : null);
  return {
    title,
    series: (steps) => [
      { name: "all", colour: CLUSTER_COLOUR, values: steps.map(total) },
      ...byReplica(steps, (sample) => rounded(rate(sample))),
    ],
    now: ([all]) => number(all),
  };
}

function latencyCard(title, kind) {
  const curve = (steps, microseconds) =>
    steps.map(({ samples }) => {
      const rates = samples.flatMap((sample) => sample[kind] ?? []);
      return rates.length > 0 ? rounded(microseconds(rates) / 1000) : null;
    });
  const mean = (rates) =>
    sum(rates.map((one) => one.mean_us * one.per_second)) / sum(rates.map((one) => one.per_second));
  const worst = (rates) => Math.max(...rates.map((one) => one.p99_us));
  return {
    title,
    unit: "ms",
    series: (steps) => [
      { name: "mean", colour: CLUSTER_COLOUR, values: curve(steps, mean) },
      { name: "99 % at the slowest replica", colour: 4, values: curve(steps, worst) },
    ],
    now: ([milliseconds]) => `${number(milliseconds)} ms`,
  };
}

// How far each replica is behind the newest chosen slot. A member without a sample stays at its last slot, and so falls back.
function lags(steps, cluster) {
  const commits = steps.map(({ samples }) => Math.max(...samples.map(({ commit }) => commit)));
  return byReplica(steps, (sample) => sample.applied).map((one) => {
    const isMember = cluster.replicas.some(({ id }) => id === one.id);
    let last = null;
    const values = one.values.map((applied, index) => {
      last = applied ?? (isMember ? last : null);
      return last === null || commits[index] < 0 ? null : Math.max(0, commits[index] - last);
    });
    return { ...one, values };
  });
}

// The leader knows the backup best: the others learn from it.
function backupAge({ samples }) {
  const ages = samples.flatMap((sample) => sample.backup_age_ms ?? []);
  return ages.length > 0 ? rounded(Math.min(...ages) / 1000) : null;
}

// The changes of the leader, as marks. A leader that is cut off may still report its old ballot, which does not count.
function elections(samples) {
  const marks = [];
  let newest;
  for (const { time_ms: x, replica, leads } of samples.filter((sample) => sample.leads)) {
    const round = Number(leads.split(".")[0]);
    if (newest && (round - newest.round || replica - newest.replica) <= 0) continue;
    const title = `Replica ${replica} ${replica === newest?.replica ? "was elected again" : "took over"}`;
    if (newest) marks.push({ x, label: `${replica} leads`, title });
    newest = { round, replica };
  }
  return marks;
}
