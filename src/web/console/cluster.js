// The cluster page: a map of zones, nodes and drives, the jobs, predictions of failures, and
// drains.

import { admin, mayOperate } from "./api.js";
import { blobs, bytes, counted, duration, micros, number } from "./format.js";
import { live, reportOf } from "./overview.js";
import {
  badge,
  button,
  card,
  dialog,
  empty,
  facts,
  h,
  header,
  lazy,
  meter,
  name,
  notice,
  prose,
  table,
  toast,
} from "./ui.js";

/** The jobs that are listed even while they are idle. */
const MAIN_JOBS = ["repair", "drain", "rebalance", "scrub", "lifecycle"];

function predictionNotice(report) {
  if (!report.has_quorum)
    return notice("error", "The cluster would lose its quorum, and serve no requests.");
  if (report.unreadable.blobs > 0) return notice("error", "Some objects could not be read.");
  if (!report.accepts_writes)
    return notice("warn", "Every object would stay readable, but new ones would be refused.");
  return notice("ok", "Every object would stay readable, and writes would continue.");
}

function prediction(report) {
  const { unreadable, critical, degraded } = report;
  return h(
    ".stack",
    predictionNotice(report),
    facts([
      ["Unreadable", blobs(unreadable)],
      ["Without redundancy", blobs(critical)],
      ["Degraded", blobs(degraded)],
    ]),
    report.examples.length > 0 &&
      h(
        "div",
        "Among the unreadable objects:",
        h(
          "ul",
          report.examples.map((example) => h("li", name(example))),
        ),
      ),
    report.unverified_drives > 0 &&
      notice(
        "warn",
        `This counts ${counted(report.unverified_drives, "unverified drive")} as failed too. Ask again later.`,
      ),
    report.faulty_links > 0 &&
      notice(
        "warn",
        `The nodes at the ends of ${counted(report.faulty_links, "faulty link")} may be unable to read additional objects.`,
      ),
    h(
      "small",
      "This prediction includes the current faults, and assumes no repair. Nothing was changed.",
    ),
  );
}

const whatIf = (label, targets) =>
  button(
    "What if it fails?",
    () =>
      dialog(
        `If ${label} fails`,
        lazy(async () => prediction(await admin("predict-failure", { targets }))),
      ),
    "small",
    { "aria-label": `What if ${label} fails?`, "data-focus": `if ${label}` },
  );

/**
 * Drains or undrains. If the node wants consent, it changes nothing: only a command on a node's
 * machine can give that.
 */
async function change(verb, label, request) {
  const title = `${verb} ${label}`;
  const explanation =
    verb === "Drain"
      ? "Its shards move to the other drives, and it gets no new ones."
      : "It keeps its shards, and gets new ones again.";
  const list = (report) =>
    h(
      "ul",
      report.facts.map((fact) => h("li", prose(fact))),
    );
  const report = await dialog(`${title}?`, h("p", explanation), {
    action: verb,
    submit: () => admin(verb.toLowerCase(), request),
  });
  if (!report) return;
  if (!report.applied) {
    const command = `hamster ${verb.toLowerCase()} --node ${report.target.node}${request.drive ? ` --drive ${request.drive}` : ""}`;
    const nextStep = `Nothing was changed. The console cannot confirm this change: run \`${command}\` on a node's machine.`;
    return dialog(`${title}: not started`, [list(report), notice("warn", prose(nextStep))]);
  }
  if (report.facts.length > 0) await dialog(`${title}: started`, list(report));
  toast(`${label} is ${verb === "Drain" ? "draining" : "undrained"}`);
}

function drainButton(label, state, request) {
  if (!mayOperate()) return null;
  const verb = ["draining", "leaving"].includes(state) ? "Undrain" : "Drain";
  return button(
    `${verb} ${request.drive ? "drive" : "node"}`,
    () => change(verb, label, request),
    "small",
    { "aria-label": `${verb} ${label}`, "data-focus": `drain ${label}` },
  );
}

function driveCounts(counts) {
  const faults = [
    [counts.read_errors, "read error"],
    [counts.write_errors, "write error"],
    [counts.corrupt_shards, "corrupt shard"],
    [counts.hangs, "hang"],
    [counts.slow_operations, "slow operation"],
  ];
  const latencies = [
    ["reads", counts.read_latency_us],
    ["writes", counts.write_latency_us],
  ];
  const parts = [
    ...latencies.filter(([, us]) => us != null).map(([kind, us]) => `${kind} ${micros(us)}`),
    ...faults.filter(([count]) => count > 0).map(([count, noun]) => counted(count, noun)),
  ];
  return parts.length > 0 && h("small", parts.join(" · "));
}

/** Shows the most serious problem of a drive, or that it has none. */
function driveBadge(member, drive) {
  if (!member.reachable) return badge("down", "error");
  if (drive.fault) return badge(drive.fault, "error");
  if (drive.corrupting) return badge("corrupting", "error");
  if (drive.state !== "active") return badge(drive.state, "warn");
  if (drive.unstable) return badge("unstable", "warn");
  if (drive.full) return badge("full", "warn");
  if (drive.slow) return badge("slow", "warn");
  if (!drive.verified) return badge("verifying", "warn");
  return badge("ok", "ok");
}

function driveCard(member, drive) {
  const label = `drive ${drive.number} of ${member.name}`;
  const size =
    drive.free_bytes == null ? drive.capacity_bytes : drive.used_bytes + drive.free_bytes;
  return h(
    ".drive",
    h(
      ".row",
      h("strong", `Drive ${drive.number}`),
      h("span.path", { title: drive.path }, h("bdi", drive.path)),
      driveBadge(member, drive),
    ),
    meter(drive.used_bytes / size, `Used space of ${label}`),
    h(
      "small",
      `${bytes(drive.used_bytes)} in ${counted(drive.shards, "shard")}`,
      drive.free_bytes != null && ` · ${bytes(drive.free_bytes)} free`,
    ),
    drive.device &&
      h("small", drive.serial ? `${drive.device} · serial number ${drive.serial}` : drive.device),
    drive.counts && driveCounts(drive.counts),
    drive.cause && h("small", drive.cause),
    member.drives.length > 1 &&
      h(
        ".actions",
        whatIf(label, [{ node: member.number, drive: drive.number }]),
        member.state === "active" &&
          drainButton(label, drive.state, { node: member.node_id, drive: String(drive.number) }),
      ),
  );
}

function coreLoad(core) {
  const busy = `${Math.round(core.utilization * 100)} %`;
  return h(
    ".core",
    { title: `${counted(core.connections, "connection")}, p99 ${micros(core.p99_us)}` },
    h("small", `Core ${core.core}`),
    meter(
      core.utilization,
      `Load of core ${core.core}`,
      core.utilization > 0.9 ? "warn" : "accent",
    ),
    h("small", `${busy} · ${number(core.requests_per_second)}/s`),
  );
}

function nodeCondition(member, report) {
  if (!member.reachable) return { state: member.state === "out" ? "out" : "down", tone: "error" };
  if (!report) return { state: "no response", tone: "error" };
  if (member.disk_fault) return { state: `disk ${member.disk_fault}`, tone: "error" };
  if (report.waits_for.length > 0) return { state: "not ready", tone: "warn" };
  return { state: "up", tone: "ok" };
}

function node(status, member) {
  const report = reportOf(status, member);
  const { state, tone } = nodeCondition(member, report);
  return h(
    `article.node.${tone}`,
    { "aria-label": member.name },
    h(
      ".row",
      h("h3", member.name),
      h(
        ".actions",
        member.role && badge(member.role),
        !["active", "out"].includes(member.state) && badge(member.state, "warn"),
        badge(state, tone),
      ),
    ),
    h("small", `${member.host} · ${member.listen} · v${member.version}`),
    report?.waits_for.length > 0 && h("small", `Waits for ${report.waits_for.join(", ")}`),
    member.drives.map((drive) => driveCard(member, drive)),
    report && h(".cores", report.cores.map(coreLoad)),
    h(
      ".actions",
      whatIf(member.name, [{ node: member.number }]),
      drainButton(member.name, member.state, { node: member.node_id }),
    ),
  );
}

function zone(status, [zoneName, members]) {
  const label = `zone ${zoneName}`;
  return h(
    "section.card.zone",
    { "aria-label": label, style: { flexGrow: members.length } },
    h(
      "header",
      h("h2", `Zone ${zoneName}`),
      members.length > 1 &&
        whatIf(
          label,
          members.map((member) => ({ node: member.number })),
        ),
    ),
    h(
      ".grid.nodes",
      members.map((member) => node(status, member)),
    ),
  );
}

function jobRow(status, job) {
  const left = status.data.pending[job.name];
  const fraction =
    job.fraction ?? (left?.bytes > 0 ? job.done_bytes / (job.done_bytes + left.bytes) : null);
  const remaining = [
    left?.blobs > 0 && `${blobs(left)} left`,
    job.eta_seconds != null && `about ${duration(job.eta_seconds)}`,
  ].filter(Boolean);
  return [
    [
      job.name,
      job.last_error &&
        h(
          "small.problem",
          `${counted(job.errors, "error")}, the last ${duration(job.last_error_age_ms / 1000)} ago: ${job.last_error}`,
        ),
    ],
    badge(job.running ? "running" : "idle", job.running ? "accent" : "plain"),
    [
      fraction != null &&
        (job.running || fraction > 0) &&
        meter(fraction, `Progress of ${job.name}`),
      h("small", remaining.join(", ")),
    ],
    blobs({ blobs: job.done_blobs, bytes: job.done_bytes }),
    `${bytes(job.bytes_per_second)}/s`,
  ];
}

function jobs(status) {
  const shown = status.jobs.filter(
    (job) => MAIN_JOBS.includes(job.name) || job.errors > 0 || job.done_blobs > 0,
  );
  if (shown.length === 0) return empty("No job has run yet");
  return table(
    ["Job", "State", "Progress", "Done|number|wide", "Rate|number|wide"],
    shown.map((job) => jobRow(status, job)),
  );
}

export const clusterPage = () => [
  header("Cluster"),
  live((status) => [
    h(
      ".zones",
      [...Map.groupBy(status.members, (member) => member.zone)].map((entry) => zone(status, entry)),
    ),
    card("Jobs", jobs(status)),
  ]),
];
