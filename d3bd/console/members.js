// Dialogs for transferring leadership and for adding, replacing and removing replicas. Each explains its steps first.

import { change, getJson, path, pause } from "./api.js";
import { count, dialog, field, h, toast } from "./dom.js";

// Poll interval for a new replica's progress, in milliseconds.
const POLL_INTERVAL = 1_000;

export const voters = (replicas) => replicas.filter(({ role }) => role === "voter");
export const reachable = (replicas) => replicas.filter((replica) => replica.reachable);

// Number of additional voter failures that the cluster can tolerate. Negative without a quorum.
export const spare = (replicas) => reachable(voters(replicas)).length - Math.floor(voters(replicas).length / 2) - 1;

// Describes the fault tolerance of a cluster of these replicas.
export function tolerance(replicas) {
  const more = spare(replicas);
  if (more < 0) return "The cluster has no quorum, so writes are unavailable.";
  if (voters(replicas).length === 1) return "With a single replica, losing the disk means losing the data.";
  if (more === 0) return "If one more replica fails, writes are unavailable until it recovers.";
  return `The cluster can tolerate ${count(more, "replica failure")}.`;
}

// Returns the replicas that could become leader.
export const successors = ({ replicas, leader }) => reachable(voters(replicas)).filter(({ id }) => id !== leader);

export const isLoopback = (host) => /^(localhost|127\.[\d.]+|\[::1\])(:\d+)?$/.test(host);

export const fetchCluster = (signal) => getJson("v1/cluster", { signal });

const steps = (...items) =>
  h(
    "ol",
    { class: "steps" },
    items.filter(Boolean).map((item) => h("li", {}, item)),
  );

export async function transferLeadership(cluster) {
  const options = successors(cluster).map(({ id }) => h("option", { value: id }, `Replica ${id}`));
  const next = h("select", {}, options);
  await dialog({
    title: "Transfer leadership?",
    body: [
      field("New leader", next),
      steps(
        `Replica ${cluster.leader} brings the new leader up to date, then becomes a follower.`,
        "Requests pause briefly. No writes are lost, and clients do not need to reconnect.",
      ),
    ],
    action: "Transfer",
    async submit({ signal }) {
      await change("POST", "v1/cluster/transfer", { json: { to: Number(next.value) }, signal });
      toast(`Replica ${next.value} is now the leader.`);
    },
  });
}

// A new replica joins automatically, so this dialog only shows the command to start it and its progress.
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
        `${outlook(after)}${isEven ? " An even number of voters adds no fault tolerance over one fewer." : ""}`,
      ),
      status,
    ],
  });
  shown.then(() => closed.abort());
  await waitUntilVoter(id, status, closed.signal);
  status.className = "good";
  status.textContent = `Replica ${id} is now a voter.`;
}

export async function replace(cluster, old) {
  const others = cluster.replicas.filter(({ id }) => id !== old);
  const learner = reachable(others).find(({ role }) => role === "learner");
  const id = learner?.id ?? cluster.next_id;
  await dialog({
    title: `Replace replica ${old} with replica ${id}?`,
    body: [
      steps(
        ...(learner ? [`Replica ${id} has joined and will vote once it has caught up.`] : joining(id, cluster, old)),
        `${leaving(cluster, old)} Keep this dialog open until it has been removed.`,
        outlook([...others.filter((other) => other !== learner), { role: "voter", reachable: true }]),
      ),
    ],
    action: "Replace",
    danger: true,
    async submit({ signal, status }) {
      await waitUntilVoter(id, status, signal);
      status.replaceChildren(`Replica ${id} is now a voter. Removing replica ${old}…`);
      await change("DELETE", path`v1/cluster/replicas/${old}`, { signal });
      toast(`Replica ${id} has replaced replica ${old}.`);
    },
  });
}

export async function remove(cluster, old) {
  const others = cluster.replicas.filter(({ id }) => id !== old);
  if (spare(others) < 0) {
    const text = "The cluster would lose its quorum. Start the replicas that are down, or remove them first.";
    return dialog({ title: `Replica ${old} cannot be removed now`, body: h("p", {}, text) });
  }
  await dialog({
    title: `Remove replica ${old}?`,
    body: steps(leaving(cluster, old), outlook(others), "You can then stop it and delete its data directory."),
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
  return `The cluster will have ${count(length, "voter")}. ${tolerance(replicas)}`;
}

function leaving({ leader, replica }, id) {
  const sentences = [
    `Replica ${id} is removed permanently: its ID and data cannot be reused.`,
    id === leader && "It transfers leadership first.",
    id === replica && "It serves this page, so you will need to switch to another replica's console.",
  ];
  return sentences.filter(Boolean).join(" ");
}

// The steps for joining a new replica. The join URL avoids `old`, which is about to be removed.
function joining(id, { replicas }, old) {
  const members = reachable(replicas).filter(({ http }) => http);
  const url = (members.find((member) => member.id !== old) ?? members[0]).http;
  // Replicas on the same machine need distinct ports.
  const [host, offset] = isLoopback(url.split("//").at(-1)) ? ["127.0.0.1", id - 1] : ["0.0.0.0", 0];
  const command = [
    `d3bd --id ${id} --data-dir d${id}`,
    `--listen ${host}:${8055 + offset}`,
    `--peer-listen ${host}:${8124 + offset}`,
    `--join ${url}`,
  ];
  return [
    [
      "Start d3bd with an empty data directory:",
      h("pre", {}, command.join(" \\\n  ")),
      h("small", {}, "Use the same TLS, cluster key and bucket settings as the other replicas."),
    ],
    `Replica ${id} copies all data while the cluster stays online, and votes once it has caught up.`,
  ];
}

// Waits until a new replica is a voter and has all files, showing progress in `status`.
async function waitUntilVoter(id, status, signal) {
  for (; ; await pause(POLL_INTERVAL, signal)) {
    const replica = (await fetchCluster(signal)).replicas.find((member) => member.id === id);
    if (!replica?.reachable) status.textContent = `Waiting for replica ${id} to start…`;
    else if (replica.role !== "voter") status.textContent = `Replica ${id} is catching up…`;
    else if (replica.files_missing)
      status.textContent = `Replica ${id} is fetching ${count(replica.files_missing, "file")}…`;
    else return;
  }
}
