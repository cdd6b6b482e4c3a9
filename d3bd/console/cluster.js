// Shows the replicas, who leads them, and how far each is.

import { pause, persist, send } from "./api.js";
import { count, h, number, problem, whileVisible } from "./dom.js";

// How often the page is renewed, in milliseconds.
const RENEW = 2_000;

const voters = ({ replicas }) => replicas.filter(({ role }) => role === "voter");
const reachable = (replicas) => replicas.filter((replica) => replica.reachable);

// The state of a cluster in a few words: a class for its colour, and a text.
export function summary(cluster) {
  const all = voters(cluster);
  const up = reachable(all).length;
  if (cluster.leader === null || up * 2 <= all.length) return ["bad", "No majority"];
  if (up < all.length || cluster.damaged.length > 0 || cluster.divergent.length > 0) {
    return ["warn", `${up} of ${all.length} replicas`];
  }
  return ["good", count(all.length, "replica")];
}

export async function clusterPage(place, _, signal) {
  const { version, sqlite } = await (await persist(() => send("GET", "version", { signal }), signal)).json();
  const content = h("div", {});
  place.append(h("h1", {}, "Cluster"), content, h("p", { class: "hint" }, `d3b ${version}, SQLite ${sqlite}`));
  whileVisible(signal, async (both) => {
    for (;;) {
      try {
        const cluster = await (await persist(() => send("GET", "v1/cluster", { signal: both }), both)).json();
        content.replaceChildren(...describe(cluster));
      } catch (error) {
        if (both.aborted) throw error;
        content.replaceChildren(problem(error));
      }
      await pause(RENEW, both);
    }
  });
}

function describe(cluster) {
  const notes = [];
  if (cluster.state === "quarantined") {
    notes.push("The data of this replica differs from that of the majority. It does not answer until it is rebuilt.");
  }
  for (const { id, problem: text } of cluster.damaged)
    notes.push(`This replica does not serve the database ${id}: ${text}`);
  for (const { id, replica } of cluster.divergent)
    notes.push(`The database ${id} differs from that of replica ${replica}.`);
  if (cluster.catching_up) notes.push(`This replica fetches a snapshot from replica ${cluster.catching_up.from}.`);
  const head = [["Replica"], ["State"], ["Behind", "number"], ["Applied slot", "number minor"], ["Address", "minor"]];
  return [
    h("p", {}, explain(cluster)),
    ...notes.map((text) =>
      h("div", { class: "problem" }, h("p", {}, text), h("p", { class: "hint" }, "See d3b-recovery(7).")),
    ),
    h(
      "table",
      { class: "list" },
      h(
        "thead",
        {},
        h(
          "tr",
          {},
          head.map(([text, kind]) => h("th", { scope: "col", class: kind }, text)),
        ),
      ),
      h(
        "tbody",
        {},
        cluster.replicas.map((replica) => row(replica, cluster)),
      ),
    ),
  ];
}

// What the cluster can bear.
function explain(cluster) {
  const all = voters(cluster).length;
  const up = reachable(voters(cluster)).length;
  const spare = up - (Math.floor(all / 2) + 1);
  const leader = cluster.leader === null ? "No replica leads." : `Replica ${cluster.leader} leads.`;
  if (spare < 0) return `${leader} Fewer than half of the replicas can be reached, so nothing can be changed.`;
  if (all === 1) return `${leader} With a single replica, a lost disk is lost data. d3bd --join adds more.`;
  if (spare === 0) return `${leader} If one more replica fails, nothing can be changed until it is back.`;
  return `${leader} The cluster goes on if ${count(spare, "replica")} ${spare === 1 ? "fails" : "fail"}.`;
}

function row({ id, http, peer, role, applied, lag, reachable: up, stalled, files_missing: missing }, cluster) {
  const here = id === cluster.replica;
  const states = [
    id === cluster.leader && h("span", { class: "badge good" }, "leader"),
    role === "learner" && h("span", { class: "badge" }, "learner"),
    !up && h("span", { class: "badge bad" }, "not reachable"),
    stalled !== undefined && h("span", { class: "badge bad" }, `stalled at slot ${stalled}`),
    missing > 0 && h("span", { class: "badge" }, `fetches ${count(missing, "file")}`),
    up && id !== cluster.leader && role === "voter" && h("span", { class: "badge" }, "follower"),
  ];
  const address = http && !here ? h("a", { href: `${http}/` }, http) : (http ?? peer);
  return h(
    "tr",
    {},
    h("th", { scope: "row" }, id, here && h("small", {}, "this one")),
    h("td", {}, states),
    h("td", { class: "number" }, lag === null ? "unknown" : lag === 0 ? "0" : count(lag, "entry", "entries")),
    h("td", { class: "number minor" }, applied === null ? "" : number(applied)),
    h("td", { class: "minor" }, address),
  );
}
