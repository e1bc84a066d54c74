// Metric charts: a line for the mean over all workers, inside a band from the minimum to the maximum.

const HEIGHT = 130, LEFT = 44, BOTTOM = 16, TOP = 6;

export function element(name, attributes = {}, text) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) node.setAttribute(key, value);
  if (text !== undefined) node.textContent = text;
  return node;
}

export function formatNumber(value) {
  if (!Number.isFinite(value)) return "-";
  const size = Math.abs(value);
  if (size >= 1e5 || (size > 0 && size < 1e-3)) return value.toExponential(1);
  return String(Number(value.toPrecision(size >= 1000 ? 4 : 3)));
}

export function formatDuration(seconds) {
  const whole = Math.floor(seconds), pad = (n) => String(n).padStart(2, "0");
  const clock = `${Math.floor(whole / 60) % 60}:${pad(whole % 60)}`;
  return whole < 3600 ? clock : `${Math.floor(whole / 3600)}:${clock.padStart(5, "0")}`;
}

// A chart of one metric. Rows are [seconds, clock, mean, min, max]; axis is 0 for time or 1 for clocks.
export class Chart {
  constructor(name) {
    this.figure = document.createElement("figure");
    const caption = document.createElement("figcaption"), title = document.createElement("span");
    title.textContent = title.title = name;
    this.value = document.createElement("output");
    caption.append(title, this.value);
    this.svg = element("svg", { role: "img", "aria-label": name });
    this.figure.append(caption, this.svg);
    this.rows = [];
    this.pointer = null;  // pointer position along the x axis, 0 to 1
    this.svg.addEventListener("pointermove", (event) => this.trackPointer(event));
    this.svg.addEventListener("pointerdown", (event) => this.trackPointer(event));
    this.svg.addEventListener("pointerleave", () => { this.pointer = null; this.draw(); });
  }

  show(rows, axis) {
    // Clocks are not monotonic in time: a bucket in which only slow workers logged has a lower clock.
    [this.rows, this.axis] = [[...rows].sort((a, b) => a[axis] - b[axis]), axis];
    this.draw();
  }

  trackPointer(event) {
    const box = this.svg.getBoundingClientRect();
    this.pointer = (event.clientX - box.left - LEFT) / (box.width - LEFT);
    this.draw();
  }

  draw() {
    const rows = this.rows, axis = this.axis, width = this.svg.clientWidth;
    if (!rows.length || !width) return;
    this.svg.setAttribute("viewBox", `0 0 ${width} ${HEIGHT}`);
    const first = rows[0][axis], last = Math.max(rows.at(-1)[axis], first + 1e-9);
    let low = Math.min(...rows.map((row) => row[3])), high = Math.max(...rows.map((row) => row[4]));
    if (high - low < 1e-12) [low, high] = [low - Math.max(Math.abs(low) * 0.1, 1e-6), high + Math.max(Math.abs(high) * 0.1, 1e-6)];
    const x = (row) => LEFT + (row[axis] - first) / (last - first) * (width - LEFT - 4);
    const y = (value) => TOP + (high - value) / (high - low) * (HEIGHT - TOP - BOTTOM);
    const path = (column) => rows.map((row) => `${x(row).toFixed(1)},${y(row[column]).toFixed(1)}`);
    const formatTick = (value) => (axis === 0 ? formatDuration(value) : formatNumber(value));
    const shapes = [
      element("line", { class: "axis", x1: LEFT, x2: width, y1: HEIGHT - BOTTOM, y2: HEIGHT - BOTTOM }),
      element("text", { x: LEFT - 5, y: TOP + 8, "text-anchor": "end" }, formatNumber(high)),
      element("text", { x: LEFT - 5, y: HEIGHT - BOTTOM, "text-anchor": "end" }, formatNumber(low)),
      element("text", { x: LEFT, y: HEIGHT - 3 }, formatTick(first)),
      element("text", { x: width - 2, y: HEIGHT - 3, "text-anchor": "end" }, formatTick(last)),
      element("polygon", { class: "band", points: [...path(4), ...path(3).reverse()].join(" ") }),
      element("polyline", { class: "mean", points: path(2).join(" ") }),
    ];
    let row = rows.at(-1), position = "";
    if (this.pointer !== null) {
      const target = first + this.pointer * (last - first);
      row = rows.reduce((best, other) => (Math.abs(other[axis] - target) < Math.abs(best[axis] - target) ? other : best));
      position = ` at ${formatDuration(row[0])}, clock ${row[1]}`;
      shapes.push(element("line", { class: "cursor", x1: x(row), x2: x(row), y1: TOP, y2: HEIGHT - BOTTOM }));
    }
    this.value.textContent = formatNumber(row[2]) + position;
    this.svg.replaceChildren(...shapes);
  }
}
