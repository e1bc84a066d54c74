// Asks the controller every second. All text that comes from a run is set as text, never as HTML.

import { Chart, duration, short } from "./charts.js";
import { draw } from "./map.js";

const NOW_MS = 1000, COURSES_MS = 3000, WINDOW_S = 6, MB = 1e6;
const find = (id) => document.getElementById(id);
const charts = new Map();
let seen = []; // the last answers: rates are taken between the first and the last of them
let courses = {}, told = "", failures = 0; // told: the newest event that is shown

async function ask(path) {
  const reply = await fetch(path, { signal: AbortSignal.timeout(5000) });
  if (!reply.ok) throw new Error(await reply.text());
  return reply.json();
}

// Rows: [state, text of each cell]. Only what is new is changed: a thousand rows made anew take more than a second.
function fill(table, rows) {
  const body = table.tBodies[0], head = table.tHead.rows[0].cells;
  while (body.rows.length > rows.length) body.deleteRow(-1);
  rows.forEach(([state, ...texts], number) => {
    const row = body.rows[number] ?? body.insertRow();
    row.className = state;
    texts.forEach((text, place) => {
      const cell = row.cells[place] ?? row.insertCell();
      cell.className = head[place].className;
      if (cell.textContent !== text) cell.textContent = text;
    });
  });
  return body.rows;
}

// What `value` has grown by in a second, of the worker or server with this number.
function rate(kind, number, value) {
  const [first, last] = [seen[0], seen.at(-1)], span = last.seconds - first.seconds;
  const [before, now] = [first, last].map((one) => one.by[kind].get(number));
  return span > 0 && before && now ? Math.max(value(now) - value(before), 0) / span : NaN;
}

function waits() {
  const [first, last] = [seen[0], seen.at(-1)], span = last.seconds - first.seconds;
  const before = new Map(first.waits.map(([worker, whom, seconds]) => [`${worker} ${whom}`, seconds]));
  const found = new Map();
  for (const [worker, whom, seconds] of last.waits) {
    const share = span > 0 ? (seconds - (before.get(`${worker} ${whom}`) ?? 0)) / span : 0;
    if (share > 0) found.set(`${worker} ${whom}`, [worker, whom, Math.min(share, 1)]);
  }
  for (const { rank, waits_for: whom } of last.workers) {
    if (whom >= 0) found.set(`${rank} ${whom}`, [rank, whom, 1]); // it has said so itself, and waits still
  }
  return [...found.values()].filter(([worker, whom]) => worker !== whom).sort((a, b) => b[2] - a[2]);
}

function showWorkers(now, waiting) {
  const most = Math.max(1, ...now.workers.map((one) => one.clock)), longest = new Map();
  for (const [worker, whom, share] of waiting) {
    if (share >= 0.02 && !longest.has(worker)) longest.set(worker, `for ${whom}, ${Math.round(100 * share)} %`);
  }
  const rows = fill(find("workers"), now.workers.map((one) => {
    const of = (value) => short(rate("workers", one.rank, value));
    return [
      one.state, String(one.rank), String(one.clock), one.state,
      one.state === "running" ? of((item) => item.clock) : one.state, longest.get(one.rank) ?? "",
      of((item) => item.pushed / MB), of((item) => item.pulled / MB), one.host,
    ];
  }));
  now.workers.forEach((one, number) => rows[number].cells[1].style.setProperty("--share", one.clock / most));
}

function showServers(now) {
  fill(find("servers"), now.servers.map((one) => {
    const of = (value) => short(rate("servers", one.shard, value));
    return [
      one.state, String(one.shard), one.follower ? `${one.state}, follower ${one.follower}` : one.state,
      of((item) => item.commits), one.staleness === null ? "-" : short(one.staleness),
      of((item) => item.received / MB), of((item) => item.sent / MB), one.host,
    ];
  }));
}

function showEvents(events) {
  const newest = String(events.at(-1));
  if (newest === told) return;
  told = newest;
  const items = [...events].reverse().map(([at, text]) => {
    const item = document.createElement("li"), time = document.createElement("time");
    time.textContent = new Date(at * 1000).toLocaleTimeString();
    const words = document.createElement("span");
    words.textContent = text;
    item.append(time, words);
    return item;
  });
  find("events").replaceChildren(...items);
}

function showState(now) {
  const state = find("state"), why = now.outcome ?? now.stopped;
  const over = typeof why === "string";
  state.ariaLive = over ? "polite" : "off"; // who has it read aloud hears of the end, not of each second
  state.className = now.failed ? "bad" : over ? "over" : "";
  const clocks = now.workers.filter((one) => one.state !== "lost").map((one) => one.clock);
  const span = clocks.length ? `clocks ${Math.min(...clocks)} to ${Math.max(...clocks)}` : "no worker yet";
  const end = over ? `: ${now.failed ? "failed" : "over"}: ${why.split("\n")[0]}` : "";
  state.textContent = `${duration(now.seconds)}, ${span}${end}`;
  find("share").hidden = now.share === null;
  find("share").value = now.share ?? 0;
}

function show(now) {
  if (seen.length && (now.name !== seen[0].name || now.seconds < seen.at(-1).seconds)) seen = []; // it has begun anew
  now.by = {
    workers: new Map(now.workers.map((one) => [one.rank, one])),
    servers: new Map(now.servers.map((one) => [one.shard, one])),
  };
  seen.push(now);
  while (seen.length > 2 && now.seconds - seen[1].seconds >= WINDOW_S) seen.shift();
  const title = [now.script || "psctl controller", ...(now.args ?? [])].join(" ");
  find("script").textContent = title;
  document.title = `${title} - ps`;
  find("what").textContent = Object.entries(now.config ?? {}).map(([name, value]) => `${name} ${value}`).join(", ");
  const waiting = waits();
  showState(now);
  showWorkers(now, waiting);
  showServers(now);
  showEvents(now.events);
  draw(find("map"), now.workers, now.servers, waiting);
}

function showCourses() {
  const axis = Number(document.querySelector("input[name=axis]:checked").value), box = find("curves");
  for (const [name, rows] of Object.entries(courses)) {
    if (!charts.has(name)) {
      if (!charts.size) box.replaceChildren();
      charts.set(name, new Chart(name));
    }
    box.append(charts.get(name).figure); // in the order in which they came, ours last
    charts.get(name).show(rows, axis);
  }
}

async function again(work, after) {
  if (!document.hidden) {
    try {
      await work();
      failures = 0;
    } catch (error) {
      failures += 1;
      if (failures > 2 && seen.at(-1)?.outcome === undefined) {
        find("state").className = "bad";
        find("state").textContent = `No answer: the run has ended, or its controller is gone. ${error.message}`;
      }
    }
  }
  setTimeout(again, after, work, after);
}

for (const input of document.querySelectorAll("input[name=axis]")) input.addEventListener("change", showCourses);
again(async () => show(await ask("now")), NOW_MS);
again(async () => { courses = await ask("courses"); showCourses(); }, COURSES_MS);
