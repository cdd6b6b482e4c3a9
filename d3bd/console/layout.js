// Lays out a directed graph in columns, with edges pointing right (Sugiyama's method).

const [GAP_X, GAP_Y] = [72, 20];
// Number of passes that reorder the columns to reduce crossings.
const SWEEPS = 6;

// Sets `x` and `y` on each node {height}. Sets `route` on each edge {from, to} to the positions at which it crosses the
// columns in between. Unconnected nodes fill a grid about `widthMax` wide. Returns the size of the drawing.
export function layOut(nodes, edges, nodeWidth, widthMax) {
  const step = nodeWidth + GAP_X;
  for (const edge of edges) edge.route = [];
  const links = edges.filter(({ from, to }) => from !== to);
  const groups = components(nodes, links);
  let top = 0;
  for (const group of groups.filter(({ length }) => length > 1)) {
    const own = links.filter(({ from }) => group.includes(from));
    top += place(columnsOf(group, own), top, step) + 2 * GAP_Y;
  }
  const bottoms = Array(Math.max(1, Math.floor((widthMax + GAP_X) / step))).fill(top);
  for (const [node] of groups.filter(({ length }) => length === 1)) {
    const column = bottoms.indexOf(Math.min(...bottoms));
    Object.assign(node, { x: column * step, y: bottoms[column] });
    bottoms[column] += node.height + GAP_Y;
  }
  const points = [...nodes, ...edges.flatMap(({ route }) => route)];
  return {
    width: points.reduce((right, { x }) => Math.max(right, x + nodeWidth), 0),
    height: points.reduce((bottom, { y, height }) => Math.max(bottom, y + height), 0),
  };
}

// Returns the connected components, largest first.
function components(nodes, edges) {
  const groupOf = new Map(nodes.map((node) => [node, [node]]));
  for (const { from, to } of edges) {
    if (groupOf.get(from) === groupOf.get(to)) continue;
    const merged = [...groupOf.get(from), ...groupOf.get(to)];
    for (const node of merged) groupOf.set(node, merged);
  }
  return [...new Set(groupOf.values())].sort((one, other) => other.length - one.length);
}

// Returns columns of {node, left, right}, where `left` and `right` hold the neighbours in the adjacent columns.
function columnsOf(nodes, edges) {
  const ranks = new Map();
  function rank(node) {
    if (ranks.has(node)) return ranks.get(node);
    // An edge that closes a cycle is ignored.
    ranks.set(node, -1);
    ranks.set(node, Math.max(0, ...edges.filter(({ to }) => to === node).map(({ from }) => rank(from) + 1)));
    return ranks.get(node);
  }
  nodes.forEach(rank);
  // Move a node that nothing points to next to its nearest target.
  for (const node of nodes.filter((node) => !edges.some(({ to }) => to === node))) {
    ranks.set(node, Math.min(...edges.filter(({ from }) => from === node).map(({ to }) => rank(to))) - 1);
  }
  const columns = Array.from({ length: Math.max(...ranks.values()) + 1 }, () => []);
  function add(node, column) {
    const cell = { node, left: [], right: [] };
    columns[column].push(cell);
    return cell;
  }
  const cells = new Map(nodes.map((node) => [node, add(node, rank(node))]));
  for (const { from, to, route } of edges) {
    const [first, last] = [from, to].sort((one, other) => rank(one) - rank(other));
    const chain = [cells.get(first)];
    for (let column = rank(first) + 1; column < rank(last); column++) {
      route.push({ height: 0 });
      chain.push(add(route.at(-1), column));
    }
    if (first !== from) route.reverse();
    for (const [index, cell] of [...chain.slice(1), cells.get(last)].entries()) {
      chain[index].right.push(cell);
      cell.left.push(chain[index]);
    }
  }
  return columns.filter(({ length }) => length > 0);
}

// Centres each column, and sorts it by the mean position of each node's neighbours. Returns the total height.
function place(columns, top, step) {
  const heightOf = (column) => column.reduce((sum, { node }) => sum + node.height + GAP_Y, -GAP_Y);
  const height = Math.max(...columns.map(heightOf));
  const middle = ({ node }) => node.y + node.height / 2;
  function stack(column) {
    let y = top + (height - heightOf(column)) / 2;
    for (const { node } of column) {
      Object.assign(node, { x: columns.indexOf(column) * step, y });
      y += node.height + GAP_Y;
    }
  }
  columns.forEach(stack);
  for (let sweep = 0; sweep < SWEEPS; sweep++) {
    const [side, order] = sweep % 2 === 0 ? ["left", columns] : ["right", columns.toReversed()];
    for (const column of order) {
      for (const cell of column) {
        const neighbours = cell[side].length > 0 ? cell[side] : [cell];
        cell.wanted = neighbours.reduce((sum, other) => sum + middle(other), 0) / neighbours.length;
      }
      stack(column.sort((one, other) => one.wanted - other.wanted));
    }
  }
  return height;
}
