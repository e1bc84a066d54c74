// Workers in a ring around their servers. Arrows: who waits for whom.

import { element } from "./charts.js";

const RING = 145, SHOWN = 24, LEAST = 0.02; // of a worker's time: less is no arrow

function place(index, count, radius) {
  const turn = (index / count) * 2 * Math.PI - Math.PI / 2;
  return [Math.cos(turn) * radius, Math.sin(turn) * radius];
}

function arrow([x1, y1], [x2, y2], share, size) {
  // Bent towards the middle, so that two that wait for each other are seen.
  const [dx, dy] = [x2 - x1, y2 - y1], far = Math.hypot(dx, dy) || 1;
  const [cx, cy] = [(x1 + x2) / 2 - (dy / far) * far * 0.18, (y1 + y2) / 2 + (dx / far) * far * 0.18];
  const cut = (x, y, fromX, fromY, gap) => {
    const away = Math.hypot(x - fromX, y - fromY) || 1;
    return [x - ((x - fromX) / away) * gap, y - ((y - fromY) / away) * gap];
  };
  const width = 1.5 + 5 * Math.min(share, 1), head = 6 + width;
  const [sx, sy] = cut(x1, y1, cx, cy, size), [tx, ty] = cut(x2, y2, cx, cy, size + 1);
  const [ex, ey] = cut(tx, ty, cx, cy, head), [ux, uy] = [(tx - ex) / head, (ty - ey) / head];
  const corners = [[tx, ty], [ex - uy * head * 0.6, ey + ux * head * 0.6], [ex + uy * head * 0.6, ey - ux * head * 0.6]];
  return [
    element("path", { class: "wait", d: `M${sx},${sy}Q${cx},${cy} ${ex},${ey}`, "stroke-width": width }),
    element("polygon", { class: "tip", points: corners.map((corner) => corner.join(",")).join(" ") }),
  ];
}

function titled(node, text) {
  node.append(element("title", {}, text));
  return node;
}

// waits: [worker, for whom, share of its time].
export function draw(svg, workers, servers, waits) {
  const weight = new Map(workers.map((one) => [one.rank, one.state === "lost" ? 1 : 0]));
  for (const [worker, whom, share] of waits) {
    weight.set(worker, (weight.get(worker) ?? 0) + share);
    weight.set(whom, (weight.get(whom) ?? 0) + share);
  }
  const chosen = [...workers].sort((a, b) => weight.get(b.rank) - weight.get(a.rank)).slice(0, SHOWN);
  const shown = workers.filter((one) => chosen.includes(one));
  shown.sort((a, b) => (a.host < b.host ? -1 : a.host > b.host ? 1 : a.rank - b.rank));
  const size = shown.length > 12 ? 13 : 18;
  const places = new Map(shown.map((one, index) => [one.rank, place(index, shown.length, RING)]));
  const parts = [];
  for (const [x, y] of places.values()) parts.push(element("line", { class: "traffic", x1: 0, y1: 0, x2: x, y2: y }));
  for (const [worker, whom, share] of waits) {
    if (share >= LEAST && places.has(worker) && places.has(whom)) {
      const group = element("g");
      group.append(...arrow(places.get(worker), places.get(whom), share, size));
      parts.push(titled(group, `worker ${worker} waits for worker ${whom}: ${Math.round(100 * share)} % of its time`));
    }
  }
  servers.slice(0, 12).forEach((server, index, all) => {
    const [x, y] = all.length === 1 ? [0, 0] : place(index, all.length, 20 + 3 * all.length);
    const node = element("g", { class: `server ${server.state}` });
    node.append(element("rect", { x: x - 11, y: y - 11, width: 22, height: 22, rx: 4 }), element("text", { x, y }, server.shard));
    parts.push(titled(node, `server ${server.shard}: ${server.state}, ${server.host}`));
  });
  for (const one of shown) {
    const [x, y] = places.get(one.rank), node = element("g", { class: `worker ${one.state}` });
    node.append(element("circle", { cx: x, cy: y, r: size }), element("text", { x, y }, one.rank));
    parts.push(titled(node, `worker ${one.rank}: ${one.state}, clock ${one.clock}, ${one.host}`));
    parts.push(element("text", { x: x * 1.21, y: y * 1.21 + (y > 0 ? 4 : -4) }, one.clock));
  }
  if (workers.length > shown.length) {
    parts.push(element("text", { x: 0, y: 194 }, `and ${workers.length - shown.length} more, who wait less`));
  }
  svg.replaceChildren(...parts);
}
