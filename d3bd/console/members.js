// What operators do with a cluster: hand over, add, replace and remove. Each dialog first says what will happen.

import { change, getJson, path, pause } from "./api.js";
import { count, dialog, field, h, toast } from "./dom.js";
import { session } from "./session.js";

// How often a dialog looks how far a new replica is, in milliseconds.
const LOOK = 1_000;

export const voters = (replicas) => replicas.filter(({ role }) => role === "voter");
export const reachable = (replicas) => replicas.filter((replica) => replica.reachable);

// How many more voters may fail. It is negative without a majority.
export const spare = (replicas) => reachable(voters(replicas)).length - Math.floor(voters(replicas).length / 2) - 1;

// What a cluster of these replicas can bear.
export function tolerance(replicas) {
  const more = spare(replicas);
  if (more < 0) return "No majority of the replicas can be reached, so nothing can be changed.";
  if (voters(replicas).length === 1) return "With a single replica, a lost disk is lost data.";
  if (more === 0) return "If one more replica fails, nothing can be changed until it is back.";
  return `The cluster goes on if ${count(more, "replica")} ${more === 1 ? "fails" : "fail"}.`;
}

// The replicas that could take over from the leader.
export const successors = ({ replicas, leader }) => reachable(voters(replicas)).filter(({ id }) => id !== leader);

export const isLoopback = (host) => /^(localhost|127\.[\d.]+|\[::1\])(:\d+)?$/.test(host);

export const fetchCluster = (signal) => getJson("v1/cluster", { signal });

const steps = (...items) =>
  h(
    "ol",
    { class: "steps" },
    items.filter(Boolean).map((item) => h("li", {}, item)),
  );

export async function handOver(cluster) {
  const options = successors(cluster).map(({ id }) => h("option", { value: id }, `Replica ${id}`));
  const next = h("select", {}, options);
  await dialog({
    title: "Hand the leadership over?",
    body: [
      field("New leader", next),
      steps(
        `Replica ${cluster.leader} brings the new leader up to date, and then follows it.`,
        "Requests wait for a moment meanwhile. No write is lost, and clients need not connect again.",
      ),
    ],
    action: "Hand over",
    async submit({ signal }) {
      await change("POST", "v1/cluster/transfer", { json: { to: Number(next.value) }, signal });
      toast(`Replica ${next.value} leads now.`);
    },
  });
}

// A new replica asks by itself to be added, so this dialog only shows how to start it, and how far it is.
export async function add(cluster) {
  const id = cluster.next_id;
  const after = [...cluster.replicas, { role: "voter", reachable: true }];
  const isEven = voters(after).length % 2 === 0;
  const status = h("p", { class: "waiting", role: "status" });
  const closed = new AbortController();
  const shown = dialog({
    title: `Add replica ${id}`,
    body: [
      steps(
        ...joining(id, cluster),
        `${outlook(after)}${isEven ? " An even number bears no more failures than one replica less." : ""}`,
      ),
      status,
    ],
  });
  shown.then(() => closed.abort());
  await untilItVotes(id, status, closed.signal);
  status.className = "good";
  status.textContent = `Replica ${id} votes now.`;
}

export async function replace(cluster, old) {
  const others = cluster.replicas.filter(({ id }) => id !== old);
  const learner = reachable(others).find(({ role }) => role === "learner");
  const id = learner?.id ?? cluster.next_id;
  await dialog({
    title: `Replace replica ${old} by replica ${id}?`,
    body: [
      steps(
        ...(learner ? [`Replica ${id} has joined, and votes when it has caught up.`] : joining(id, cluster, old)),
        `${leaving(cluster, old)} This dialog removes it, so keep the dialog open.`,
        outlook([...others.filter((other) => other !== learner), { role: "voter", reachable: true }]),
      ),
    ],
    action: "Replace",
    danger: true,
    async submit({ signal, status }) {
      await untilItVotes(id, status, signal);
      status.replaceChildren(`Replica ${id} votes. Replica ${old} is being removed…`);
      await change("DELETE", path`v1/cluster/replicas/${old}`, { signal });
      toast(`Replica ${id} has replaced replica ${old}.`);
    },
  });
}

export async function remove(cluster, old) {
  const others = cluster.replicas.filter(({ id }) => id !== old);
  if (spare(others) < 0) {
    const text = "No majority of the others can be reached. Start the replicas that are down, or remove those first.";
    return dialog({ title: `Replica ${old} cannot be removed now`, body: h("p", {}, text) });
  }
  await dialog({
    title: `Remove replica ${old}?`,
    body: steps(leaving(cluster, old), outlook(others), "You can then stop its d3bd, and delete its data directory."),
    action: "Remove",
    danger: true,
    async submit({ signal }) {
      await change("DELETE", path`v1/cluster/replicas/${old}`, { signal });
      toast(`Removed replica ${old}.`);
    },
  });
}

function outlook(replicas) {
  const { length } = voters(replicas);
  return `Afterwards ${count(length, "replica")} ${length === 1 ? "votes" : "vote"}. ${tolerance(replicas)}`;
}

function leaving({ leader, replica }, id) {
  const sentences = [
    `Replica ${id} leaves for good: it cannot come back with its id or its data.`,
    id === leader && "It hands the leadership over first.",
    id === replica && "It serves this page, so you then need the console of another replica.",
  ];
  return sentences.filter(Boolean).join(" ");
}

// The steps by which a new replica joins. It should ask a replica that stays, so not `old`.
function joining(id, { replicas }, old) {
  const members = reachable(replicas).filter(({ http }) => http);
  const url = (members.find((member) => member.id !== old) ?? members[0]).http;
  // On one machine, each replica needs its own ports.
  const [host, offset] = isLoopback(url.split("//").at(-1)) ? ["127.0.0.1", id - 1] : ["0.0.0.0", 0];
  const command = [
    `d3bd --id ${id} --data-dir d${id}`,
    `--listen ${host}:${8055 + offset}`,
    `--peer-listen ${host}:${8124 + offset}`,
    `--join ${url}`,
    ...(session.access ? ["--join-token-file FILE"] : []),
  ];
  return [
    [
      "You start d3bd on an empty directory:",
      h("pre", {}, command.join(" \\\n  ")),
      h(
        "small",
        {},
        session.access && "FILE has a token of an admin. ",
        "If the others have settings for TLS, a cluster key or buckets, it needs them too.",
      ),
    ],
    `Replica ${id} copies all data while the cluster serves. It votes when it has caught up.`,
  ];
}

// Waits until a new replica votes and has all files, and says in an element how far it is.
async function untilItVotes(id, status, signal) {
  for (; ; await pause(LOOK, signal)) {
    const replica = (await fetchCluster(signal)).replicas.find((member) => member.id === id);
    if (!replica?.reachable) status.textContent = `Waiting for replica ${id} to start…`;
    else if (replica.role !== "voter") status.textContent = `Replica ${id} catches up…`;
    else if (replica.files_missing)
      status.textContent = `Replica ${id} fetches ${count(replica.files_missing, "file")}…`;
    else return;
  }
}
