// Charts of the last hour of cluster metrics.

import { getJson } from "./api.js";
import { chart, nameOf } from "./chart.js";
import { h, number, size } from "./dom.js";

const MINUTE = 60_000;
const SPANS = { "5 min": 5 * MINUTE, "15 min": 15 * MINUTE, "1 hour": 60 * MINUTE };
// Older samples can arrive late, after a restart or partition, so refetch everything every this many refreshes.
const FETCH_ALL_EVERY = 30;
// Number of leader changes to list.
const LISTED_MAX = 5;

// Returns a replica's colour. The last colour in chart.css is reserved for the whole cluster.
export const colourOf = (id) => (id - 1) % 7;
const CLUSTER_COLOUR = 7;

// The metric cards. `series` computes the lines from the steps, and `now` summarizes their latest values.
const CARDS = [
  rateCard("Writes/s", "writes"),
  rateCard("Reads/s", "reads"),
  latencyCard("Write latency", "writes"),
  latencyCard("Read latency", "reads"),
  { title: "Replication lag (entries)", series: lags, now: (values) => number(Math.max(...values)) },
  {
    title: "Free disk space",
    unit: "B",
    series: (steps) => byReplica(steps, (sample) => sample.disk_free_bytes),
    now: (values) => size(Math.min(...values)),
  },
  {
    title: "Log size",
    unit: "B",
    series: (steps) => byReplica(steps, (sample) => sample.log_bytes),
    now: (values) => size(Math.max(...values)),
  },
  {
    title: "Latest backup",
    unit: "s",
    series: (steps) => [{ name: "age", colour: CLUSTER_COLOUR, values: steps.map(backupAge) }],
    now: ([seconds]) => (seconds < 120 ? `${seconds.toFixed(1)} s ago` : `${number(Math.round(seconds / 60))} min ago`),
    absent: ({ backup }) => !backup && "Continuous backup is off. Set backup.url to enable it.",
  },
];

// Creates the metrics section. Its refresh() method fetches new samples and redraws.
export function metricsPanel() {
  let samples = [];
  let stepMs = 0;
  let rounds = 0;
  let cluster;
  const cards = CARDS.map(card);
  const leaders = h("p", { class: "hint" });
  const options = Object.keys(SPANS).map((name) => h("option", { selected: name === "1 hour" }, name));
  const span = h("select", { "aria-label": "Time range", onchange: draw }, options);
  const head = h("div", { class: "head" }, h("h2", {}, "Metrics"), span);
  const element = h("section", { class: "curves" }, head, h("div", { class: "cards" }, cards), leaders);

  function draw() {
    const steps = stepsOf(samples, stepMs);
    const first = steps.findIndex(({ time }) => time >= steps.at(-1).time - SPANS[span.value]);
    const marks = elections(samples);
    for (const one of cards) one.show({ steps, first, marks, cluster });
    const listed = marks.slice(-LISTED_MAX).map(({ x, title }) => `${title} at ${nameOf(x, true).split(" ")[1]}.`);
    leaders.textContent = listed.length > 0 ? `Dashed lines mark leader changes. ${listed.join(" ")}` : "";
  }

  element.refresh = async (now, signal) => {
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
    note.textContent = absent?.(cluster) || (steps.length === 0 ? "Waiting for the first sample…" : "");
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

// Groups samples by time into gapless steps that span between two minutes and an hour.
function stepsOf(samples, stepMs) {
  if (samples.length === 0) return [];
  const byTime = Map.groupBy(samples, (sample) => sample.time_ms);
  let end = samples.at(-1).time_ms;
  // The other replicas' latest samples may still be in flight, which would make the totals dip.
  if (byTime.get(end).length < byTime.get(end - stepMs)?.length) end -= stepMs;
  const start = Math.max(Math.min(samples[0].time_ms, end - 2 * MINUTE), end - SPANS["1 hour"]);
  const times = Array.from({ length: (end - start) / stepMs + 1 }, (_, index) => start + index * stepMs);
  return times.map((time) => ({ time, samples: byTime.get(time) ?? [] }));
}

// Returns one series per replica that has samples.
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
      { name: "p99 (slowest replica)", colour: 4, values: curve(steps, worst) },
    ],
    now: ([milliseconds]) => `${number(milliseconds)} ms`,
  };
}

// Each replica's lag behind the latest chosen slot. A member without samples stays at its last slot, so its lag grows.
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

// The lowest age is the leader's, because the others learn the backup status from it.
function backupAge({ samples }) {
  const ages = samples.flatMap((sample) => sample.backup_age_ms ?? []);
  return ages.length > 0 ? rounded(Math.min(...ages) / 1000) : null;
}

// Returns leader changes as chart marks. Ignores old ballots, which a partitioned leader may still report.
function elections(samples) {
  const marks = [];
  let newest;
  for (const { time_ms: x, replica, leader_ballot: ballot } of samples.filter((sample) => sample.leader_ballot)) {
    const round = Number(ballot.split(".")[0]);
    if (newest && (round - newest.round || replica - newest.replica) <= 0) continue;
    const title = `Replica ${replica} ${replica === newest?.replica ? "was re-elected" : "became leader"}`;
    if (newest) marks.push({ x, label: `leader ${replica}`, title });
    newest = { round, replica };
  }
  return marks;
}
