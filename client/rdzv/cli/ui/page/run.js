// One run: the verdict, its nodes and its life.

import { card, duration, h, number, pill, tone } from "./dom.js";
import { life } from "./life.js";

const NAMED_MAX = 96; // More nodes than this are drawn as small squares, so that they fit a screen.
const ROWS_MAX = 100; // The filter finds the others.
const ORDINARY = ["running", "waiting", "finished"];

export function runPage({ runs: [run], history, details }, view) {
  const { state, since, sentence, facts, group } = run.verdict;
  const fact = ({ label, text, note }) => [h(`dt.${tone(label)}`, label), h("dd", text, " ", h("span.note", note))];
  const suspicious = group === "trouble" || facts.some(({ label }) => label === "network");
  return [
    h("nav", { id: "back" }, h("a", { href: "#" }, "← All runs")),
    h(
      `section.card.${suspicious && state === "running" ? "warn" : tone(state)}`,
      { id: "verdict" },
      h("div.heading", h("h1", run.run), pill(state), h("span.note", since)),
      h("p.sentence", sentence.replace(/^(?:it|its|the|all|only) /, (word) => word[0].toUpperCase() + word.slice(1))),
      facts.length > 0 && h("dl.facts", facts.map(fact)),
      history.findings.map((text) => h("p.finding.warn", text)),
    ),
    nodeCard(run, view),
    life(history, view),
    details.length > 0 && card("details", "Store, barriers and communicators", "", details.map((line) => h("p.line", line))),
  ];
}

/** List the members, followed by the nodes that were refused or are missing. */
function nodesOf(run) {
  const members = run.members.map((member) => ({
    ...member,
    state: member.drained && ["standby", "waiting", "running"].includes(member.activity) ? "drained" : member.activity,
  }));
  const absent = new Map(run.missing.map((label) => [label, { label, state: "missing" }]));
  for (const { node, peer } of run.refused) absent.set(node, { label: node, state: "refused", peer });
  return [...members, ...absent.values()];
}

function grouped(items, key) {
  const groups = new Map(items.map((item) => [key(item), []]));
  for (const item of items) groups.get(key(item)).push(item);
  return [...groups];
}

// A node that waits has done its part, so it does not get the colour of a run that waits.
const look = (state) => ({ waiting: "good", missing: "bad.hollow" })[state] ?? tone(state);

function nodeCard(run, view) {
  const nodes = nodesOf(run);
  if (!nodes.length) return false;
  const matches = (node) => [node.label, node.state, node.domain, node.peer].join(" ").toLowerCase().includes(view.filter);
  const named = nodes.length <= NAMED_MAX;
  const cell = (node) =>
    h(
      `span.node.${look(node.state)}${matches(node) ? "" : ".dim"}`,
      { title: `${node.label}: ${node.state}`, "data-filter": node.label },
      named && node.label,
    );
  const key = ([state, some]) => h(`span.key.${look(state)}`, { "data-filter": state }, `${number(some.length)} ${state}`);
  const placed = nodes.some((node) => node.domain);
  const domains = grouped(nodes, (node) => placed && (node.node_id ? node.domain || "no domain" : "not here"));
  const found = nodes.filter(matches);
  return card(
    "nodes",
    "Nodes",
    h("div.legend", grouped(nodes, (node) => node.state).map(key)),
    h(
      `div.map.${named ? "named" : "dense"}${domains.length > 2 ? ".domains" : ""}`,
      domains.map(([domain, some]) => h("div", domain && h("h3", domain), h("div.cells", some.map(cell)))),
    ),
    view.filter ? table(found, placed) : h("details", h("summary", "Ranks and addresses"), table(found, placed)),
  );
}

function heard(node) {
  if (!node.protocol) return "before the restart";
  return `${duration(node.heard_ms_ago / 1000)} ago`;
}

function table(nodes, placed) {
  if (!nodes.length) return h("p.note", "No node matches.");
  const unusualFirst = [...nodes].sort((a, b) => ORDINARY.includes(a.state) - ORDINARY.includes(b.state));
  const row = (node) =>
    h(
      "tr",
      h("th", { scope: "row" }, node.label),
      h("td", h(`span.key.${look(node.state)}`, node.activity ?? node.state, node.drained && " (drained)")),
      h("td", node.group_rank),
      placed && h("td", node.domain),
      h("td", node.address?.host || node.peer),
      h("td", node.node_id && heard(node)),
    );
  const head = ["Node", "State", "Rank", placed && "Domain", "Address", "Heard"];
  return h(
    "div.scroll",
    h("table", h("thead", h("tr", head.map((name) => name && h("th", name)))), h("tbody", unusualFirst.slice(0, ROWS_MAX).map(row))),
    nodes.length > ROWS_MAX && h("p.note", `Use the filter to find the other ${number(nodes.length - ROWS_MAX)}.`),
  );
}
