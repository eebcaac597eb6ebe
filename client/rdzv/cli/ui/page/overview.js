// All runs, trouble first.

import { duration, h, number, percent, pill, tone } from "./dom.js";

export function overview({ server, runs, shards = [] }, view) {
  const matches = ({ run, verdict }) => `${run} ${verdict.state} ${verdict.cause}`.toLowerCase().includes(view.filter);
  const group = (name) => runs.filter((run) => run.verdict.group === name && matches(run));
  return [
    summary(runs, shards.some((shard) => shard.error)),
    section("trouble", "Needs a look", "div.rows", group("trouble").map(row)),
    !view.filter && section("refused", "Refused nodes", "div.rows", server.refused.map(refusal)),
    section("running", "Running", "div.tiles", group("running").map(tile)),
    section("ended", "Ended", "div.rows", group("ended").map(row)),
    view.filter && !runs.some(matches) && h("p.note", "No run matches."),
    !view.all && h("p.older", h("a", { href: "#all" }, "Include runs that ended more than a day ago")),
  ];
}

function summary(runs, incomplete) {
  const active = runs.filter((run) => run.verdict.nodes);
  const troubles = runs.filter((run) => run.verdict.group === "trouble").length;
  const nodes = (some) => some.reduce((sum, run) => sum + run.member_count, 0);
  const working = nodes(active.filter((run) => run.verdict.state === "running"));
  const calm = incomplete ? "A shard does not answer" : active.length ? "All runs are fine" : "Nothing is running";
  const figure = (value, label) => h("div", h("dt", label), h("dd", number(value)));
  return h(
    "div.summary",
    { id: "summary" },
    h("h1", troubles ? `${troubles} ${troubles === 1 ? "run needs" : "runs need"} a look` : calm),
    h("dl", figure(active.length, "active runs"), figure(working, "nodes running"), figure(nodes(active) - working, "nodes held up")),
  );
}

const section = (id, title, list, items) =>
  items.length > 0 && h("section.group", { id }, h("h2", title, h("span.note", items.length)), h(list, items));

function link({ run, verdict }, ...children) {
  const name = encodeURIComponent(run);
  return h(`a.run.${tone(verdict.state)}`, { id: `run-${name}`, href: `#run=${name}` }, children);
}

const row = (run) =>
  link(
    run,
    pill(run.verdict.state),
    h("strong", run.run),
    h("span.cause", run.verdict.cause || run.verdict.sentence),
    h("span.size", run.verdict.nodes, run.verdict.nodes && meter(run)),
    h("span.since", run.verdict.since),
  );

function tile(run) {
  const { state, nodes, since } = run.verdict;
  return link(run, h("strong.dot", run.run), h("span.note", `${nodes} · ${state === "running" ? since : state}`));
}

function meter(run) {
  const here = run.phase === "live" ? run.participants : run.ready;
  const width = percent(Math.min(1, here / run.policy.max_nodes));
  return h("svg.meter", { "aria-hidden": true }, h("rect", { width, height: "100%" }));
}

const refusal = (node) =>
  h(
    "div.run",
    pill("refused"),
    h("strong", node.run),
    h("span.cause", `${node.node} (${node.peer}): ${node.reason}`),
    h("span.size", node.count > 1 && `${node.count} times`),
    h("span.since", `${duration(node.age_ms / 1000)} ago`),
  );
