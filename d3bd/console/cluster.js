// The cluster page: replicas, leadership, replication lag and metrics.

import { getJson, pause } from "./api.js";
import { key } from "./chart.js";
import { colourOf, metricsPanel } from "./metrics.js";
import { count, h, number, errorBox, patch, whileVisible } from "./dom.js";
import * as members from "./members.js";
import { may } from "./session.js";

// Refresh interval in milliseconds.
const REFRESH_INTERVAL = 2_000;

// Summarizes the cluster's health as [CSS class, text].
export function summary(cluster) {
  const all = members.voters(cluster.replicas);
  const up = members.reachable(all).length;
  if (cluster.state === "evicted") return ["bad", "Not a member"];
  if (cluster.leader === null || members.spare(all) < 0) return ["bad", "No quorum"];
  if (up < all.length || cluster.out_of_service.length > 0 || cluster.divergent.length > 0) {
    return ["warn", `${up} of ${all.length} replicas`];
  }
  return ["good", count(all.length, "replica")];
}

export async function clusterPage(container, _, signal) {
  const { version, sqlite } = await getJson("version", { signal });
  const tools = h("div", { class: "tools" });
  const notice = h("div", {});
  const content = h("div", {});
  const metrics = metricsPanel();
  container.append(
    h("div", { class: "head" }, h("h1", {}, "Cluster"), tools),
    notice,
    content,
    metrics,
    h("p", { class: "hint" }, `d3b ${version}, SQLite ${sqlite}`),
  );

  async function refresh(visible) {
    const cluster = await members.fetchCluster(visible);
    patch(tools, mayOperate(cluster) ? clusterButtons(cluster) : []);
    patch(content, describe(cluster));
    await metrics.refresh(cluster, visible);
  }

  whileVisible(signal, async (visible) => {
    for (; ; await pause(REFRESH_INTERVAL, visible)) {
      // On error, keep showing the last state, including its links to the other replicas.
      const error = await refresh(visible).catch((error) => error);
      visible.throwIfAborted();
      patch(notice, error ? [errorBox(error)] : []);
      for (const part of [content, metrics]) part.classList.toggle("outdated", Boolean(error));
    }
  });
}

const mayOperate = ({ leader, state }) => may("admin") && leader !== null && state !== "evicted";

// A button that opens a members.js dialog with the current cluster state.
function button(text, open, id) {
  const onclick = async () => open(await members.fetchCluster(), id);
  return h("button", { onclick, class: id && "plain", "aria-label": id ? `${text} replica ${id}` : text }, text);
}

function clusterButtons(cluster) {
  const add = button("Add replica", members.add);
  const transfer = button("Transfer leadership", members.transferLeadership);
  return members.successors(cluster).length > 0 ? [transfer, add] : [add];
}

function describe(cluster) {
  const notes = [];
  if (cluster.state === "evicted") {
    notes.push("This replica is no longer a member, so its data is outdated. Open another replica's console.");
  }
  if (cluster.state === "quarantined") {
    notes.push("This replica's data has diverged from the majority. It is quarantined until it is rebuilt.");
  }
  for (const { id, problem: text } of cluster.out_of_service)
    notes.push(`Database ${id} is out of service on this replica: ${text}`);
  for (const { id, replica } of cluster.divergent)
    notes.push(`Database ${id} differs from the copy on replica ${replica}.`);
  if (cluster.catching_up) notes.push(`Fetching a snapshot from replica ${cluster.catching_up.from}.`);
  if (cluster.backup?.problem) notes.push(`Continuous backup is failing: ${cluster.backup.problem}`);
  const note = (text) =>
    h("div", { class: "problem" }, h("p", {}, text), h("p", { class: "hint" }, "See d3b-recovery(7)."));
  const leader = cluster.leader === null ? "There is no leader." : `Replica ${cluster.leader} is the leader.`;
  const titles = [["Replica"], ["State"], ["Lag", "number"], ["Applied slot", "number minor"], ["Address", "minor"]];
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
    !up && h("span", { class: "badge bad" }, "unreachable"),
    replica.link && h("small", { title: replica.link.hint }, replica.link.problem),
    stalled !== undefined && h("span", { class: "badge bad" }, `stalled at slot ${stalled}`),
    replica.failed && h("span", { class: "badge bad" }, `cannot apply slot ${replica.failed.join(", ")}`),
    replica.disk_full && h("span", { class: "badge bad" }, "disk full"),
    missing > 0 && h("span", { class: "badge" }, `fetching ${count(missing, "file")}`),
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
    h("th", { scope: "row" }, key(id, colourOf(id)), replica === own && h("small", {}, "current")),
    h("td", {}, states),
    h("td", { class: "number" }, lag === null ? "unknown" : lag === 0 ? "0" : count(lag, "entry", "entries")),
    h("td", { class: "number minor" }, applied === null ? "" : number(applied)),
    h("td", { class: "minor" }, link ? h("a", { href: link }, replica.http) : (replica.http ?? replica.peer)),
    h("td", { class: "buttons" }, mayOperate(cluster) && buttons),
  );
}

// Returns a link to another replica's cluster page, if this browser can probably reach it. `other` and `own` are the
// URLs that the replicas advertise, and `page` is the current location.
export function linkTo(other, own, page) {
  if (![other, own].every((url) => /^https?:\/\//.test(url) && URL.canParse(url))) return undefined;
  [other, own, page] = [other, own, page].map((url) => new URL(url));
  // Behind a proxy, tunnel or container, the port, path or kind of address differs from the advertised one.
  const isDirect = page.protocol === own.protocol && page.port === own.port && page.pathname === "/";
  const isSameSide = members.isLoopback(other.host) === members.isLoopback(page.host);
  const isWildcard = ["0.0.0.0", "[::]"].includes(other.hostname);
  return isDirect && isSameSide && !isWildcard ? `${other.origin}/#/cluster` : undefined;
}
