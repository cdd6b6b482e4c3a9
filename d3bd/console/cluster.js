// Shows the replicas, who leads them, how far each is, and what they have measured.

import { getJson, pause } from "./api.js";
import { key } from "./chart.js";
import { colourOf, curves } from "./curves.js";
import { count, h, number, problem, whileVisible } from "./dom.js";
import * as members from "./members.js";
import { may } from "./session.js";

// How often the page is renewed, in milliseconds.
const RENEW = 2_000;

// The state of a cluster in a few words: a class for its colour, and a text.
export function summary(cluster) {
  const all = members.voters(cluster.replicas);
  const up = members.reachable(all).length;
  if (cluster.state === "evicted") return ["bad", "No member"];
  if (cluster.leader === null || members.spare(all) < 0) return ["bad", "No majority"];
  if (up < all.length || cluster.damaged.length > 0 || cluster.divergent.length > 0) {
    return ["warn", `${up} of ${all.length} replicas`];
  }
  return ["good", count(all.length, "replica")];
}

export async function clusterPage(place, _, signal) {
  const { version, sqlite } = await getJson("version", { signal });
  const [tools, notice, content] = [h("div", { class: "tools" }), h("div", {}), h("div", {})];
  const measurements = curves();
  place.append(
    h("div", { class: "head" }, h("h1", {}, "Cluster"), tools),
    notice,
    content,
    measurements,
    h("p", { class: "hint" }, `d3b ${version}, SQLite ${sqlite}`),
  );

  async function look(both) {
    const cluster = await members.fetchCluster(both);
    patch(tools, mayOperate(cluster) ? clusterButtons(cluster) : []);
    patch(content, describe(cluster));
    await measurements.renew(cluster, both);
  }

  whileVisible(signal, async (both) => {
    for (; ; await pause(RENEW, both)) {
      // After an error the last state stays, with its links to the other replicas.
      const error = await look(both).catch((error) => error);
      both.throwIfAborted();
      patch(notice, error ? [problem(error)] : []);
      for (const part of [content, measurements]) part.classList.toggle("outdated", Boolean(error));
    }
  });
}

// Gives an element new children. It keeps those that have not changed, so that a button keeps the focus.
function patch(element, children) {
  if (element.childNodes.length !== children.length) return element.replaceChildren(...children);
  for (const [index, old] of [...element.childNodes].entries()) {
    const next = children[index];
    if (old.cloneNode().isEqualNode(next.cloneNode())) patch(old, [...next.childNodes]);
    else old.replaceWith(next);
  }
}

const mayOperate = ({ leader, state }) => may("admin") && leader !== null && state !== "evicted";

// A button that opens a dialog of members.js, with the state that the cluster has at that moment.
function button(text, open, id) {
  const onclick = async () => open(await members.fetchCluster(), id);
  return h("button", { onclick, class: id && "plain", "aria-label": id ? `${text} replica ${id}` : text }, text);
}

function clusterButtons(cluster) {
  const add = button("Add a replica", members.add);
  return members.successors(cluster).length > 0 ? [button("Hand over", members.handOver), add] : [add];
}

function describe(cluster) {
  const notes = [];
  if (cluster.state === "evicted") {
    notes.push("This replica is no member of the cluster, and what it shows is old. Open the console of another one.");
  }
  if (cluster.state === "quarantined") {
    notes.push("The data of this replica differs from that of the majority. It does not answer until it is rebuilt.");
  }
  for (const { id, problem: text } of cluster.damaged)
    notes.push(`This replica does not serve the database ${id}: ${text}`);
  for (const { id, replica } of cluster.divergent)
    notes.push(`The database ${id} differs from that of replica ${replica}.`);
  if (cluster.catching_up) notes.push(`This replica fetches a snapshot from replica ${cluster.catching_up.from}.`);
  if (cluster.backup?.problem) notes.push(`The backup fails: ${cluster.backup.problem}`);
  const note = (text) =>
    h("div", { class: "problem" }, h("p", {}, text), h("p", { class: "hint" }, "See d3b-recovery(7)."));
  const leader = cluster.leader === null ? "No replica leads." : `Replica ${cluster.leader} leads.`;
  const titles = [["Replica"], ["State"], ["Behind", "number"], ["Applied slot", "number minor"], ["Address", "minor"]];
  const head = titles.map(([text, kind]) => h("th", { scope: "col", class: kind }, text));
  const rows = cluster.replicas.map((replica) => row(replica, cluster));
  return [
    h("p", { hidden: cluster.state === "evicted" }, `${leader} ${members.tolerance(cluster.replicas)}`),
    h("div", {}, notes.map(note)),
    h("table", { class: "list replicas" }, h("thead", {}, h("tr", {}, head, h("td", {}))), h("tbody", {}, rows)),
  ];
}

function row(replica, cluster) {
  const { id, role, applied, lag, reachable: up, stalled, files_missing: missing } = replica;
  const states = [
    id === cluster.leader && h("span", { class: "badge good" }, "leader"),
    role !== "voter" && h("span", { class: "badge" }, role),
    up && id !== cluster.leader && role === "voter" && h("span", { class: "badge" }, "follower"),
    !up && h("span", { class: "badge bad" }, "not reachable"),
    replica.link && h("small", { title: replica.link.hint }, replica.link.problem),
    stalled !== undefined && h("span", { class: "badge bad" }, `stalled at slot ${stalled}`),
    replica.failed && h("span", { class: "badge bad" }, `cannot apply slot ${replica.failed.join(", ")}`),
    replica.disk_full && h("span", { class: "badge bad" }, "disk full"),
    missing > 0 && h("span", { class: "badge" }, `fetches ${count(missing, "file")}`),
  ];
  const isNeeded = role === "voter" && members.voters(cluster.replicas).length === 1;
  const buttons = [
    role === "voter" && button("Replace", members.replace, id),
    !isNeeded && button("Remove", members.remove, id),
  ];
  const own = cluster.replicas.find((member) => member.id === cluster.replica);
  const link = replica !== own && linkTo(replica.http, own?.http ?? location.origin, location.href);
  return h(
    "tr",
    {},
    h("th", { scope: "row" }, key(id, colourOf(id)), replica === own && h("small", {}, "this one")),
    h("td", {}, states),
    h("td", { class: "number" }, lag === null ? "unknown" : lag === 0 ? "0" : count(lag, "entry", "entries")),
    h("td", { class: "number minor" }, applied === null ? "" : number(applied)),
    h("td", { class: "minor" }, link ? h("a", { href: link }, replica.http) : (replica.http ?? replica.peer)),
    h("td", { class: "buttons" }, mayOperate(cluster) && buttons),
  );
}

// The link to the cluster page of another replica, if this browser is likely to reach it. `other` and `own` are the URLs that
// the replicas tell, and `page` is the one by which the browser has come.
export function linkTo(other, own, page) {
  if (![other, own].every((url) => /^https?:\/\//.test(url) && URL.canParse(url))) return undefined;
  [other, own, page] = [other, own, page].map((url) => new URL(url));
  // A proxy, a tunnel or a container shows another port, path or kind of address than the replica has.
  const isDirect = page.protocol === own.protocol && page.port === own.port && page.pathname === "/";
  const isSameSide = members.isLoopback(other.host) === members.isLoopback(page.host);
  const isWildcard = ["0.0.0.0", "[::]"].includes(other.hostname);
  return isDirect && isSameSide && !isWildcard ? `${other.origin}/#/cluster` : undefined;
}
