// Polls the controller and renders the dashboard. Strings from a run are always inserted as text, never as HTML.

import { Chart, formatDuration, formatNumber } from "./charts.js";
import { draw } from "./map.js";

const STATUS_POLL_MS = 1000, SERIES_POLL_MS = 3000, WINDOW_S = 6, MB = 1e6;
const find = (id) => document.getElementById(id);
const charts = new Map();
let samples = [];  // recent responses; rates are computed between the oldest and the newest
let series = {}, newestShownEvent = "", failures = 0;

async function fetchJson(path) {
  const reply = await fetch(path, { signal: AbortSignal.timeout(5000) });
  if (!reply.ok) throw new Error(await reply.text());
  return reply.json();
}

// Update a table in place from rows of [state, ...cell texts]. Rebuilding 1,000 rows would take over a second.
function updateTable(table, rows) {
  const body = table.tBodies[0], head = table.tHead.rows[0].cells;
  while (body.rows.length > rows.length) body.deleteRow(-1);
  rows.forEach(([state, ...texts], number) => {
    const row = body.rows[number] ?? body.insertRow();
    row.className = state;
    texts.forEach((text, column) => {
      const cell = row.cells[column] ?? row.insertCell();
      cell.className = head[column].className;
      if (cell.textContent !== text) cell.textContent = text;
    });
  });
  return body.rows;
}

// Return the per-second increase of `value` for the worker or server with this number.
function rate(kind, number, value) {
  const [first, last] = [samples[0], samples.at(-1)], span = last.seconds - first.seconds;
  const [before, now] = [first, last].map((snapshot) => snapshot.by[kind].get(number));
  return span > 0 && before && now ? Math.max(value(now) - value(before), 0) / span : NaN;
}

function waits() {
  const [first, last] = [samples[0], samples.at(-1)], span = last.seconds - first.seconds;
  const before = new Map(first.waits.map(([worker, blocker, seconds]) => [`${worker} ${blocker}`, seconds]));
  const edges = new Map();
  for (const [worker, blocker, seconds] of last.waits) {
    const share = span > 0 ? (seconds - (before.get(`${worker} ${blocker}`) ?? 0)) / span : 0;
    if (share > 0) edges.set(`${worker} ${blocker}`, [worker, blocker, Math.min(share, 1)]);
  }
  for (const { rank, waits_for: blocker } of last.workers) {
    if (blocker >= 0) edges.set(`${rank} ${blocker}`, [rank, blocker, 1]);  // the worker reports that it is blocked now
  }
  return [...edges.values()].filter(([worker, blocker]) => worker !== blocker).sort((a, b) => b[2] - a[2]);
}

function showWorkers(now, waiting) {
  const maxClock = Math.max(1, ...now.workers.map((worker) => worker.clock)), longest = new Map();
  for (const [worker, blocker, share] of waiting) {
    if (share >= 0.02 && !longest.has(worker)) longest.set(worker, `for ${blocker}, ${Math.round(100 * share)} %`);
  }
  const rows = updateTable(find("workers"), now.workers.map((worker) => {
    const formatRate = (value) => formatNumber(rate("workers", worker.rank, value));
    return [
      worker.state, String(worker.rank), String(worker.clock), worker.state,
      worker.state === "running" ? formatRate((item) => item.clock) : worker.state, longest.get(worker.rank) ?? "",
      formatRate((item) => item.pushed / MB), formatRate((item) => item.pulled / MB), worker.host,
    ];
  }));
  now.workers.forEach((worker, number) => rows[number].cells[1].style.setProperty("--share", worker.clock / maxClock));
}

function showServers(now) {
  updateTable(find("servers"), now.servers.map((server) => {
    const formatRate = (value) => formatNumber(rate("servers", server.shard, value));
    return [
      server.state, String(server.shard), server.follower ? `${server.state}, follower ${server.follower}` : server.state,
      formatRate((item) => item.commits), server.staleness === null ? "-" : formatNumber(server.staleness),
      formatRate((item) => item.received / MB), formatRate((item) => item.sent / MB), server.host,
    ];
  }));
}

function showEvents(events) {
  const newest = String(events.at(-1));
  if (newest === newestShownEvent) return;
  newestShownEvent = newest;
  const items = [...events].reverse().map(([at, text]) => {
    const item = document.createElement("li"), time = document.createElement("time");
    time.textContent = new Date(at * 1000).toLocaleTimeString();
    const message = document.createElement("span");
    message.textContent = text;
    item.append(time, message);
    return item;
  });
  find("events").replaceChildren(...items);
}

function showState(now) {
  const state = find("state"), reason = now.outcome ?? now.stopped;
  const over = typeof reason === "string";
  state.ariaLive = over ? "polite" : "off";  // screen readers announce the outcome, but not every refresh
  state.className = now.failed ? "bad" : over ? "over" : "";
  const clocks = now.workers.filter((worker) => worker.state !== "lost").map((worker) => worker.clock);
  const span = clocks.length ? `clocks ${Math.min(...clocks)} to ${Math.max(...clocks)}` : "no workers yet";
  const end = over ? `: ${now.failed ? "failed" : "ended"}: ${reason.split("\n")[0]}` : "";
  state.textContent = `${formatDuration(now.seconds)}, ${span}${end}`;
  find("share").hidden = now.share === null;
  find("share").value = now.share ?? 0;
}

function show(now) {
  if (samples.length && (now.name !== samples[0].name || now.seconds < samples.at(-1).seconds)) samples = [];  // restarted
  now.by = {
    workers: new Map(now.workers.map((worker) => [worker.rank, worker])),
    servers: new Map(now.servers.map((server) => [server.shard, server])),
  };
  samples.push(now);
  while (samples.length > 2 && now.seconds - samples[1].seconds >= WINDOW_S) samples.shift();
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

function showCharts() {
  const axis = Number(document.querySelector("input[name=axis]:checked").value), box = find("curves");
  for (const [name, rows] of Object.entries(series)) {
    if (!charts.has(name)) {
      if (!charts.size) box.replaceChildren();
      charts.set(name, new Chart(name));
    }
    box.append(charts.get(name).figure);  // keep the server's order: script metrics, then system metrics
    charts.get(name).show(rows, axis);
  }
}

async function poll(refresh, intervalMs) {
  if (!document.hidden) {
    try {
      await refresh();
      failures = 0;
    } catch (error) {
      failures += 1;
      if (failures > 2 && samples.at(-1)?.outcome === undefined) {
        find("state").className = "bad";
        find("state").textContent = `Disconnected: the run ended or its controller is unreachable. ${error.message}`;
      }
    }
  }
  setTimeout(poll, intervalMs, refresh, intervalMs);
}

for (const input of document.querySelectorAll("input[name=axis]")) input.addEventListener("change", showCharts);
poll(async () => show(await fetchJson("now")), STATUS_POLL_MS);
poll(async () => { series = await fetchJson("courses"); showCharts(); }, SERIES_POLL_MS);
