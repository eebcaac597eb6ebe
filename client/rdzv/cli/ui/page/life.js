// The life of a run: its size over time, the nodes that came and went, and each change with its cost.

import { card, choice, clock, day, duration, h, moment, number, percent, pill, tone } from "./dom.js";

const CHANGES_MAX = 12; // A button shows the rest.
const LANES_MAX = 6; // The nodes that came and went most often.
const NAMES_KEPT = 8; // The server cuts the lists of added and removed nodes to this length.
const [TOP, BOTTOM] = [30, 140]; // The edges of the plot, in pixels.
const PIXELS_PER_CHAR = 7.5; // Of the page, for a label in the plot.
const SPANS = [[600, "10 min"], [3600, "1 h"], [86400, "24 h"]];
const TICKS_S = [1, 5, 15, 30, 60, 120, 300, 900, 1800, 3600, 7200, 21600, 43200, 86400, 172800, 604800, 2592000];
const PHASES = [["noticed_s", "bad", "noticed"], ["gathered_s", "warn", "gathered"], ["workers_up_s", "busy", "workers up"]];

const kind = (entry) => (entry.pause ? "pause" : entry.event);
const began = (entry) => entry.at_s - entry.noticed_s;
const cost = (entry) => (entry.total_s === null ? "" : `${entry.workers_up_s === null ? "≥ " : ""}${duration(entry.total_s)}`);

export function life({ starts, restarts, ends, actions, now_s: now, summary }, view) {
  const entries = [...starts, ...restarts, ...ends, ...actions].sort((a, b) => a.number - b.number);
  if (entries.length < 2 && !entries[0]?.nodes) return false;
  const job = entries.filter((entry) => entry.number >= (starts.at(-1)?.number ?? 0));
  const shown = entries.slice(view.allChanges ? 0 : -CHANGES_MAX).reverse();
  const current = entries.findLast((entry) => entry.event !== "action");
  const paused = shown.some((entry) => entry.pause); // Beside the start, a pause would be invisible.
  const longest = Math.max(0.001, ...shown.map((entry) => (paused && !entry.pause ? 0 : entry.total_s)));
  return [
    job.some((entry) => entry.nodes) && picture(job, now, view),
    card(
      "changes",
      "Changes",
      h("div.legend", PHASES.map(([, look, name]) => h(`span.key.${look}`, name))),
      summary && h("p.total", summary),
      h("div.changes", shown.map((entry) => change(entry, longest, now, entry === current))),
      shown.length < entries.length && choice(view, "allChanges", true, `Show all ${number(entries.length)}`),
    ),
  ];
}

function picture(job, now, view) {
  const changes = job.filter((entry) => entry.event !== "action");
  const end = changes.at(-1).event === "end" ? changes.at(-1).at_s : now;
  const length = Math.max(0.001, end - began(changes[0]));
  const start = end - Math.min(length, view.span || length);
  const share = (at) => Math.min(1, Math.max(0, (at - start) / (end - start)));
  const x = (at) => percent(share(at));
  const box = (look, from, to, y, height) =>
    share(to) > share(from) && h(`rect.${look}`, { x: x(from), width: percent(share(to) - share(from)), y, height });
  const most = Math.max(...changes.map((entry) => entry.nodes));
  const level = (nodes) => BOTTOM - ((BOTTOM - TOP) * nodes) / most;

  function world(entry, index) {
    const until = index + 1 < changes.length ? began(changes[index + 1]) : end;
    const up = entry.total_s === null ? until : Math.min(until, began(entry) + entry.total_s);
    const y = level(entry.nodes);
    const room = share(until) - share(up);
    const brief = share(up) - share(began(entry)) < 0.001; // Less than a pixel.
    const before = changes[index - 1]?.nodes;
    const middle = percent(share(up) + room / 2);
    return [
      box("world", began(entry), until, y, BOTTOM - y),
      !brief && box("outage", began(entry), up, TOP, BOTTOM - TOP),
      brief && before > 0 && entry.nodes > 0 && up > start && h("line.riser", { x1: x(up), x2: x(up), y1: level(before), y2: y }),
      box("edge", up, until, y - 1, 2),
      room > 0.07 && h("text.count", { x: middle, y: y + (BOTTOM - y > 24 ? 18 : -6) }, number(entry.nodes)),
    ];
  }

  const marked = job.filter((entry) => entry.at_s >= start - 0.001 && entry.at_s <= end);
  const crowded = marked.length > 40;
  function label(entry, index) {
    const room = (Math.min(innerWidth, 1200) / PIXELS_PER_CHAR) * (share(marked[index + 1]?.at_s ?? end) - share(entry.at_s)) - 3;
    const cause = entry.event === "start" ? "start" : entry.headline.split(":")[0];
    const text = [[cause, cost(entry)].filter(Boolean).join(" · "), cost(entry)].find((one) => one.length <= room);
    return text && h("text.label", { x: x(entry.at_s), dx: 9, y: 16 }, text);
  }
  const marker = (entry, index) =>
    h(
      `g.marker.${tone(kind(entry))}`,
      { "data-change": `change-${entry.number}` },
      h("title", `${moment(entry.at_s, now)} ${entry.headline} ${cost(entry)}`),
      h("line", { x1: x(entry.at_s), x2: x(entry.at_s), y1: 12, y2: crowded ? 22 : BOTTOM }),
      !crowded && [h("circle", { cx: x(entry.at_s), cy: 12, r: 6 }), label(entry, index)],
    );
  const lane = ([node, spans]) => [
    h("span.name", { title: node }, node),
    h("svg.lane", { "aria-hidden": true }, spans.map(([from, to, inside]) => box(inside ? "in" : "out", from, to, 0, "100%"))),
  ];
  const spans = SPANS.filter(([span]) => span < length);
  return card(
    "life",
    "Size over time",
    spans.length > 0 && h("div.choices", [...spans, [0, "All"]].map(([span, text]) => choice(view, "span", span, text))),
    h(
      "div.picture",
      h("svg.plot.scale", { "aria-hidden": true }, [most, 0].map((n) => h("text", { x: "100%", y: level(n) + 4 }, number(n)))),
      h(
        "svg.plot",
        { role: "img", "aria-label": "The number of nodes over time. The list of changes has the same data." },
        changes.map(world),
        marked.map(marker),
        ticks(start, end).map(([at, text]) => h("text.tick", { x: x(at), y: BOTTOM + 18 }, text)),
      ),
      lanes(changes, end).map(lane),
    ),
    h("div.legend", h("span.key.good", "training"), h("span.key.quiet", "standing still")),
  );
}

/** Return round local times and their labels. */
function ticks(start, end) {
  const step = TICKS_S.find((size) => (end - start) / size <= 7) ?? (end - start) / 7;
  const zone = 60 * new Date(1000 * end).getTimezoneOffset();
  const found = [];
  for (let at = Math.ceil((start - zone) / step) * step + zone; at <= end; at += step) {
    const isDay = step >= 86400 || clock(at) === "00:00:00";
    found.push([at, isDay ? day(at) : clock(at).slice(0, step < 60 ? 8 : 5)]);
  }
  return found;
}

/** Return when nodes were in and out. That is known only since the last list that may be cut. */
function lanes(changes, end) {
  const cut = changes.findLastIndex(({ added, removed }) => Math.max(added.length, removed.length) >= NAMES_KEPT);
  const known = changes[Math.max(0, cut)].at_s;
  const found = new Map();
  function flip(node, at, inside) {
    const spans = found.get(node) ?? [[known, end, !inside]];
    spans.at(-1)[1] = at;
    found.set(node, [...spans, [at, end, inside]]);
  }
  for (const entry of changes.slice(cut + 1)) {
    for (const node of entry.removed) flip(node, began(entry), false);
    for (const node of entry.added) flip(node, entry.at_s + entry.gathered_s, true);
  }
  return [...found].sort((a, b) => b[1].length - a[1].length).slice(0, LANES_MAX).sort();
}

function change(entry, longest, now, isCurrent) {
  let used = 0;
  const bars = PHASES.map(([field, look]) => {
    const share = entry[field] / Math.max(longest, entry.total_s);
    used += share;
    return h(`rect.${look}`, { x: percent(used - share), width: percent(share), height: "100%" });
  });
  const formed = entry.total_s !== null;
  const underway = isCurrent && !formed && entry.event !== "end";
  return h(
    "details.change",
    { id: `change-${entry.number}` },
    h(
      "summary",
      h("time", moment(entry.at_s, now)),
      pill(kind(entry)),
      h(formed || underway ? "span.why" : "span.why.long", entry.headline),
      formed && [h("svg.cost", { "aria-hidden": true }, bars), h("strong", cost(entry))],
      underway && [h("span.note", "underway"), h("strong", duration(Math.max(0, now - began(entry))))],
    ),
    h("dl.facts", explained(entry).map(([label, text]) => text && [h("dt", label), h("dd", text)])),
  );
}

function explained(entry) {
  const node = entry.last_node;
  const held = {
    stopping: `${node} was the last to ${entry.pause ? "pause" : "stop its workers"}`,
    arriving: `${node} was the last to arrive`,
    leaving: `the others waited until ${node} was gone`,
    undrain: "the run waited until a node was undrained",
    last_call: "the run waited for more nodes",
  }[entry.held_by];
  const names = (nodes) => nodes.join(", ") + (nodes.length < NAMES_KEPT ? "" : ", …");
  return [
    ["cause", `${entry.reason} [${entry.code}]`],
    ["noticed", entry.noticed_s > 0 && `after ${duration(entry.noticed_s)}`],
    ["gathered", held && `in ${duration(entry.gathered_s)}: ${held}; half were there after ${duration(entry.median_s)}`],
    ["workers up", entry.last_up && `in ${duration(entry.workers_up_s)}: ${entry.last_up} was the last`],
    ["left", names(entry.removed)],
    ["came", names(entry.added)],
    ["nodes", entry.nodes > 0 && number(entry.nodes)],
  ];
}
