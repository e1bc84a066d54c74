// Small multiples: the mean of all workers as a line, between the least and the most of them.

const HEIGHT = 130, LEFT = 44, BOTTOM = 16, TOP = 6;

export function element(name, attributes = {}, text) {
  const made = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  if (text !== undefined) made.textContent = text;
  return made;
}

export function short(value) {
  if (!Number.isFinite(value)) return "-";
  const size = Math.abs(value);
  if (size >= 1e5 || (size > 0 && size < 1e-3)) return value.toExponential(1);
  return String(Number(value.toPrecision(size >= 1000 ? 4 : 3)));
}

export function duration(seconds) {
  const whole = Math.floor(seconds), pad = (n) => String(n).padStart(2, "0");
  const clock = `${Math.floor(whole / 60) % 60}:${pad(whole % 60)}`;
  return whole < 3600 ? clock : `${Math.floor(whole / 3600)}:${clock.padStart(5, "0")}`;
}

// rows: [seconds, clock, mean, least, most]; axis: 0 for time, 1 for clocks.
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
    this.at = null; // where the pointer is, 0 to 1
    this.svg.addEventListener("pointermove", (event) => this.point(event));
    this.svg.addEventListener("pointerdown", (event) => this.point(event));
    this.svg.addEventListener("pointerleave", () => { this.at = null; this.draw(); });
  }

  show(rows, axis) {
    // A span in which only slow workers have logged stands before the one ahead of it, over clocks.
    [this.rows, this.axis] = [[...rows].sort((a, b) => a[axis] - b[axis]), axis];
    this.draw();
  }

  point(event) {
    const box = this.svg.getBoundingClientRect();
    this.at = (event.clientX - box.left - LEFT) / (box.width - LEFT);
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
    const path = (place) => rows.map((row) => `${x(row).toFixed(1)},${y(row[place]).toFixed(1)}`);
    const spell = (value) => (axis === 0 ? duration(value) : short(value));
    const parts = [
      element("line", { class: "axis", x1: LEFT, x2: width, y1: HEIGHT - BOTTOM, y2: HEIGHT - BOTTOM }),
      element("text", { x: LEFT - 5, y: TOP + 8, "text-anchor": "end" }, short(high)),
      element("text", { x: LEFT - 5, y: HEIGHT - BOTTOM, "text-anchor": "end" }, short(low)),
      element("text", { x: LEFT, y: HEIGHT - 3 }, spell(first)),
      element("text", { x: width - 2, y: HEIGHT - 3, "text-anchor": "end" }, spell(last)),
      element("polygon", { class: "band", points: [...path(4), ...path(3).reverse()].join(" ") }),
      element("polyline", { class: "mean", points: path(2).join(" ") }),
    ];
    let row = rows.at(-1), where = "";
    if (this.at !== null) {
      const wanted = first + this.at * (last - first);
      row = rows.reduce((best, one) => (Math.abs(one[axis] - wanted) < Math.abs(best[axis] - wanted) ? one : best));
      where = ` at ${duration(row[0])}, clock ${row[1]}`;
      parts.push(element("line", { class: "here", x1: x(row), x2: x(row), y1: TOP, y2: HEIGHT - BOTTOM }));
    }
    this.value.textContent = short(row[2]) + where;
    this.svg.replaceChildren(...parts);
  }
}
