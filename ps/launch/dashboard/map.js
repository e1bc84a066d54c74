// The wait graph: workers in a ring around the servers, with an arrow from each blocked worker to its blocker.

import { element } from "./charts.js";

const RING_RADIUS = 145, MAX_WORKERS = 24;
const MIN_WAIT_SHARE = 0.02; // fraction of a worker's time below which no arrow is drawn

function ringPosition(index, count, radius) {
  const angle = (index / count) * 2 * Math.PI - Math.PI / 2;
  return [Math.cos(angle) * radius, Math.sin(angle) * radius];
}

function arrow([x1, y1], [x2, y2], share, size) {
  // Curve the arrow so that opposite arrows between two workers do not overlap.
  const [dx, dy] = [x2 - x1, y2 - y1], length = Math.hypot(dx, dy) || 1;
  const [cx, cy] = [(x1 + x2) / 2 - (dy / length) * length * 0.18, (y1 + y2) / 2 + (dx / length) * length * 0.18];
  const shorten = (x, y, fromX, fromY, gap) => {
    const distance = Math.hypot(x - fromX, y - fromY) || 1;
    return [x - ((x - fromX) / distance) * gap, y - ((y - fromY) / distance) * gap];
  };
  const width = 1.5 + 5 * Math.min(share, 1), head = 6 + width;
  const [sx, sy] = shorten(x1, y1, cx, cy, size), [tx, ty] = shorten(x2, y2, cx, cy, size + 1);
  const [ex, ey] = shorten(tx, ty, cx, cy, head), [ux, uy] = [(tx - ex) / head, (ty - ey) / head];
  const corners = [[tx, ty], [ex - uy * head * 0.6, ey + ux * head * 0.6], [ex + uy * head * 0.6, ey - ux * head * 0.6]];
  return [
    element("path", { class: "wait", d: `M${sx},${sy}Q${cx},${cy} ${ex},${ey}`, "stroke-width": width }),
    element("polygon", { class: "tip", points: corners.map((corner) => corner.join(",")).join(" ") }),
  ];
}

function withTooltip(node, text) {
  node.append(element("title", {}, text));
  return node;
}

// Each entry of waits is [waiting rank, blocking rank, fraction of time spent waiting].
export function draw(svg, workers, servers, waits) {
  const weight = new Map(workers.map((worker) => [worker.rank, worker.state === "lost" ? 1 : 0]));
  for (const [worker, blocker, share] of waits) {
    weight.set(worker, (weight.get(worker) ?? 0) + share);
    weight.set(blocker, (weight.get(blocker) ?? 0) + share);
  }
  const chosen = [...workers].sort((a, b) => weight.get(b.rank) - weight.get(a.rank)).slice(0, MAX_WORKERS);
  const shown = workers.filter((worker) => chosen.includes(worker));
  shown.sort((a, b) => (a.host < b.host ? -1 : a.host > b.host ? 1 : a.rank - b.rank));
  const size = shown.length > 12 ? 13 : 18;
  const positions = new Map(shown.map((worker, index) => [worker.rank, ringPosition(index, shown.length, RING_RADIUS)]));
  const shapes = [];
  for (const [x, y] of positions.values()) shapes.push(element("line", { class: "traffic", x1: 0, y1: 0, x2: x, y2: y }));
  for (const [worker, blocker, share] of waits) {
    if (share >= MIN_WAIT_SHARE && positions.has(worker) && positions.has(blocker)) {
      const group = element("g");
      group.append(...arrow(positions.get(worker), positions.get(blocker), share, size));
      shapes.push(withTooltip(group, `worker ${worker} waits for worker ${blocker}: ${Math.round(100 * share)} % of its time`));
    }
  }
  servers.slice(0, 12).forEach((server, index, all) => {
    const [x, y] = all.length === 1 ? [0, 0] : ringPosition(index, all.length, 20 + 3 * all.length);
    const node = element("g", { class: `server ${server.state}` });
    node.append(element("rect", { x: x - 11, y: y - 11, width: 22, height: 22, rx: 4 }), element("text", { x, y }, server.shard));
    shapes.push(withTooltip(node, `server ${server.shard}: ${server.state}, ${server.host}`));
  });
  for (const worker of shown) {
    const [x, y] = positions.get(worker.rank), node = element("g", { class: `worker ${worker.state}` });
    node.append(element("circle", { cx: x, cy: y, r: size }), element("text", { x, y }, worker.rank));
    shapes.push(withTooltip(node, `worker ${worker.rank}: ${worker.state}, clock ${worker.clock}, ${worker.host}`));
    shapes.push(element("text", { x: x * 1.21, y: y * 1.21 + (y > 0 ? 4 : -4) }, worker.clock));
  }
  if (workers.length > shown.length) {
    shapes.push(element("text", { x: 0, y: 194 }, `and ${workers.length - shown.length} more workers with shorter waits`));
  }
  svg.replaceChildren(...shapes);
}
