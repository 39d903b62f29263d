// The cluster page: a map of zones, nodes and drives, the jobs, predictions of failures, and drains.

import { admin, mayOperate } from "./api.js";
import { blobs, bytes, counted, duration, micros, number } from "./format.js";
import { live, reportOf } from "./overview.js";
import { badge, button, card, dialog, empty, facts, h, header, lazy, meter, name, notice, prose, table, toast } from "./ui.js";

/** The jobs that are listed even while they are idle. */
const MAIN_JOBS = ["repair", "drain", "rebalance", "scrub", "lifecycle"];

function prediction(report) {
  const { has_quorum: hasQuorum, accepts_writes: acceptsWrites, unreadable, critical, degraded } = report;
  const [tone, verdict] =
    !hasQuorum ? ["error", "The cluster would lose its quorum, and serve no requests."]
    : unreadable.blobs > 0 ? ["error", "Some objects could not be read."]
    : !acceptsWrites ? ["warn", "Every object would stay readable, but new ones would be refused."]
    : ["ok", "Every object would stay readable, and writes would go on."];
  return h(".stack",
    notice(tone, verdict),
    facts([["Unreadable", blobs(unreadable)], ["Without redundancy", blobs(critical)], ["Degraded", blobs(degraded)]]),
    report.examples.length > 0 && h("div", "Among the unreadable objects:", h("ul", report.examples.map((example) => h("li", name(example))))),
    report.unverified_drives > 0 && notice("warn", `This counts ${counted(report.unverified_drives, "unverified drive")} as failed too. Ask again later.`),
    report.faulty_links > 0 && notice("warn", `The nodes at the ends of ${counted(report.faulty_links, "faulty link")} may fail to read more objects than this says.`),
    h("small", "This includes the present faults, and no repair. Nothing was changed."));
}

const whatIf = (label, targets) =>
  button("What if it fails?", () => dialog(`If ${label} fails`, lazy(async () => prediction(await admin("predict-failure", { targets })))),
    "small", { "aria-label": `What if ${label} fails?`, "data-focus": `if ${label}` });

/** Drains or undrains. If the node wants consent, it changes nothing: only a command on a node's machine can give that. */
async function change(verb, label, request) {
  const title = `${verb} ${label}`;
  const explanation = verb === "Drain" ? "Its shards move to the other drives, and it gets no new ones." : "It keeps its shards, and gets new ones again.";
  const list = (report) => h("ul", report.facts.map((fact) => h("li", prose(fact))));
  const report = await dialog(`${title}?`, h("p", explanation), { action: verb, submit: () => admin(verb.toLowerCase(), request) });
  if (report && !report.applied) {
    const command = `hamster ${verb.toLowerCase()} --node ${report.target.node}${request.drive ? ` --drive ${request.drive}` : ""}`;
    const nextStep = `Nothing was changed. The console cannot agree to this: run \`${command}\` on a node's machine.`;
    return dialog(`${title}: not started`, [list(report), notice("warn", prose(nextStep))]);
  }
  if (report && report.facts.length > 0) await dialog(`${title}: started`, list(report));
  if (report) toast(`${label} is ${verb === "Drain" ? "draining" : "undrained"}`);
}

function drainButton(label, state, request) {
  if (!mayOperate()) return null;
  const verb = ["draining", "leaving"].includes(state) ? "Undrain" : "Drain";
  return button(`${verb} ${request.drive ? "drive" : "node"}`, () => change(verb, label, request), "small", { "aria-label": `${verb} ${label}`, "data-focus": `drain ${label}` });
}

function driveCounts(counts) {
  const faults = [
    [counts.read_errors, "read error"], [counts.write_errors, "write error"], [counts.corrupt_shards, "corrupt shard"],
    [counts.hangs, "hang"], [counts.slow_operations, "slow operation"],
  ];
  const latencies = [["reads", counts.read_latency_us], ["writes", counts.write_latency_us]];
  const parts = [
    ...latencies.filter(([, us]) => us != null).map(([kind, us]) => `${kind} ${micros(us)}`),
    ...faults.filter(([count]) => count > 0).map(([count, noun]) => counted(count, noun)),
  ];
  return parts.length > 0 && h("small", parts.join(" · "));
}

function drive(member, it) {
  const label = `drive ${it.number} of ${member.name}`;
  const [state, tone] =
    !member.reachable ? ["down", "error"] : it.fault ? [it.fault, "error"] : it.corrupting ? ["corrupting", "error"]
    : it.state !== "active" ? [it.state, "warn"] : it.unstable ? ["unstable", "warn"]
    : it.full ? ["full", "warn"] : it.slow ? ["slow", "warn"] : it.verified ? ["ok", "ok"] : ["verifying", "warn"];
  return h(".drive",
    h(".row", h("strong", `Drive ${it.number}`), h("span.path", { title: it.path }, h("bdi", it.path)), badge(state, tone)),
    meter(it.used_bytes / (it.free_bytes == null ? it.capacity_bytes : it.used_bytes + it.free_bytes), `Used space of ${label}`),
    h("small", `${bytes(it.used_bytes)} in ${counted(it.shards, "shard")}`, it.free_bytes != null && ` · ${bytes(it.free_bytes)} free`),
    it.device && h("small", it.serial ? `${it.device} · serial number ${it.serial}` : it.device),
    it.counts && driveCounts(it.counts),
    it.cause && h("small", it.cause),
    member.drives.length > 1 && h(".actions",
      whatIf(label, [{ node: member.number, drive: it.number }]),
      member.state === "active" && drainButton(label, it.state, { node: member.node_id, drive: String(it.number) })));
}

function core(it) {
  const busy = `${Math.round(it.utilization * 100)} %`;
  return h(".core", { title: `${counted(it.connections, "connection")}, p99 ${micros(it.p99_us)}` },
    h("small", `Core ${it.core}`), meter(it.utilization, `Load of core ${it.core}`, it.utilization > 0.9 ? "warn" : "accent"),
    h("small", `${busy} · ${number(it.requests_per_second)}/s`));
}

function node(status, member) {
  const report = reportOf(status, member);
  const [state, tone] =
    !member.reachable ? [member.state === "out" ? "out" : "down", "error"] : !report ? ["no response", "error"]
    : member.disk_fault ? [`disk ${member.disk_fault}`, "error"] : report.waits_for.length > 0 ? ["not ready", "warn"] : ["up", "ok"];
  return h(`article.node.${tone}`, { "aria-label": member.name },
    h(".row", h("h3", member.name), h(".actions", member.role && badge(member.role), !["active", "out"].includes(member.state) && badge(member.state, "warn"), badge(state, tone))),
    h("small", `${member.host} · ${member.listen} · v${member.version}`),
    report?.waits_for.length > 0 && h("small", `Waits for ${report.waits_for.join(", ")}`),
    member.drives.map((it) => drive(member, it)),
    report && h(".cores", report.cores.map(core)),
    h(".actions", whatIf(member.name, [{ node: member.number }]), drainButton(member.name, member.state, { node: member.node_id })));
}

function zone(status, [zoneName, members]) {
  const label = `zone ${zoneName}`;
  return h("section.card.zone", { "aria-label": label, style: { flexGrow: members.length } },
    h("header", h("h2", `Zone ${zoneName}`), members.length > 1 && whatIf(label, members.map((member) => ({ node: member.number })))),
    h(".grid.nodes", members.map((member) => node(status, member))));
}

function job(status, it) {
  const left = status.data.pending[it.name];
  const fraction = it.fraction ?? (left?.bytes > 0 ? it.done_bytes / (it.done_bytes + left.bytes) : null);
  const remaining = [left?.blobs > 0 && `${blobs(left)} left`, it.eta_seconds != null && `about ${duration(it.eta_seconds)}`].filter(Boolean);
  return [
    [it.name, it.last_error && h("small.problem", `${counted(it.errors, "error")}, the last ${duration(it.last_error_age_ms / 1000)} ago: ${it.last_error}`)],
    badge(it.running ? "running" : "idle", it.running ? "accent" : "plain"),
    [fraction != null && (it.running || fraction > 0) && meter(fraction, `Progress of ${it.name}`), h("small", remaining.join(", "))],
    blobs({ blobs: it.done_blobs, bytes: it.done_bytes }),
    `${bytes(it.bytes_per_second)}/s`,
  ];
}

function jobs(status) {
  const shown = status.jobs.filter((it) => MAIN_JOBS.includes(it.name) || it.errors > 0 || it.done_blobs > 0);
  if (shown.length === 0) return empty("No job has run yet");
  return table(["Job", "State", "Progress", "Done|number|wide", "Rate|number|wide"], shown.map((it) => job(status, it)));
}

export const clusterPage = () => [
  header("Cluster"),
  live((status) => [
    h(".zones", [...Map.groupBy(status.members, (member) => member.zone)].map((entry) => zone(status, entry))),
    card("Jobs", jobs(status)),
  ]),
];
