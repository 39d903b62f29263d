// The cluster page: a compact map of zones, nodes, drives and cores, the details and actions of the
// selected node or drive, and the jobs.

import { admin, mayOperate } from "../lib/api.js";
import { blobs, bytes, counted, duration, micros, number, sum } from "../lib/format.js";
import { healthNotice, live, reportOf } from "./overview.js";
import {
  badge,
  button,
  card,
  dialog,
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
} from "../lib/ui.js";

function predictionNotice(report) {
  if (!report.has_quorum) {
    const would = report.faulty_links > 0 ? "might" : "would";
    return notice("error", `The cluster ${would} lose its quorum, and serve no requests.`);
  }
  if (report.unreadable.blobs > 0) return notice("error", "Some objects could not be read.");
  if (!report.accepts_writes)
    return notice("warn", "Every object would stay readable, but new ones would be refused.");
  if (report.faulty_links > 0)
    return notice("warn", "The nodes at the ends of a faulty link may be unable to read objects.");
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
    report.risks.map((risk) => notice("warn", prose(risk))),
    h(
      "small",
      "This prediction includes the current faults, and assumes no repair. Nothing was changed.",
    ),
  );
}

const whatIf = (label, targets, subject = label) =>
  button(
    `What if ${subject} fails?`,
    () =>
      dialog(
        `If ${label} fails`,
        lazy(async () => prediction(await admin("predict-failure", { targets }))),
      ),
    "small",
  );

/**
 * Drains or undrains a node or a drive. If the change needs the operator's consent, the node
 * changes nothing, because only a command on a node's machine can give that consent.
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
    const driveFlag = request.drive ? ` --drive ${request.drive}` : "";
    const command = `hamster ${verb.toLowerCase()} --node ${report.target.node}${driveFlag}`;
    const nextStep =
      "Nothing was changed. The console cannot confirm this change: " +
      `run \`${command}\` on a node's machine.`;
    return dialog(`${title}: not started`, [list(report), notice("warn", prose(nextStep))]);
  }

  if (report.facts.length > 0) await dialog(`${title}: started`, list(report));
  toast(`${label} is ${verb === "Drain" ? "draining" : "undrained"}`);
}

function drainButton(label, state, request) {
  if (!mayOperate()) return null;
  const verb = ["draining", "leaving"].includes(state) ? "Undrain" : "Drain";
  return button(`${verb} ${label}`, () => change(verb, label, request), "small");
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

/** Returns the most serious problem of a drive, or that it has none. */
function driveCondition(member, drive) {
  if (!member.reachable) return { state: "down", tone: "error" };
  // Every drive reports the fault of its node's data directory, even if its own disk works.
  if (drive.fault && drive.fault === member.disk_fault) return { state: `node's disk ${drive.fault}`, tone: "error" };
  if (drive.fault) return { state: drive.fault, tone: "error" };
  if (drive.opening) return { state: "opening", tone: "warn" };
  if (drive.corrupting) return { state: "corrupting", tone: "error" };
  if (drive.state !== "active") return { state: drive.state, tone: "warn" };
  if (drive.unstable) return { state: "unstable", tone: "warn" };
  if (drive.full) return { state: "full", tone: "warn" };
  if (drive.slow) return { state: "slow", tone: "warn" };
  if (!drive.verified) return { state: "verifying", tone: "warn" };
  return { state: "ok", tone: "ok" };
}

function nodeCondition(member, report) {
  if (!member.reachable) return { state: member.state === "out" ? "out" : "down", tone: "error" };
  if (!report) return { state: "no response", tone: "error" };
  if (member.disk_fault) return { state: `disk ${member.disk_fault}`, tone: "error" };
  if (report.waits_for.length > 0) return { state: "not ready", tone: "warn" };
  if (member.state !== "active") return { state: member.state, tone: "warn" };
  return { state: "up", tone: "ok" };
}

/** Returns the worst tone of a node and its drives. */
function worstTone(status, member) {
  const tones = [
    nodeCondition(member, reportOf(status, member)).tone,
    ...member.drives.map((drive) => driveCondition(member, drive).tone),
  ];
  return ["error", "warn", "ok"].find((tone) => tones.includes(tone));
}

const hasClasses = (member) => member.drives.some((drive) => drive.class);
const conditionBadge = ({ state, tone }) => badge(state, tone);
const percent = (fraction) => `${Math.round(100 * (fraction || 0))} %`;
const level = (fraction) =>
  h("i", { style: { height: `${Math.min(100, 100 * (fraction || 0))}%` } });

function usedFraction(drive) {
  const size =
    drive.free_bytes == null ? drive.capacity_bytes : drive.used_bytes + drive.free_bytes;
  return drive.used_bytes / size;
}

/**
 * A square that shows how full a drive is. Keyboard users select the drive in the node's details
 * instead.
 */
function driveCell(member, drive, selection) {
  const { state, tone } = driveCondition(member, drive);
  const label = `Drive ${drive.number} of ${member.name}${drive.class ? ` (${drive.class})` : ""}`;
  return h(
    `button.cell.${tone}`,
    {
      type: "button",
      tabindex: -1,
      "data-key": drive.number,
      title: `${label}: ${state}, ${percent(usedFraction(drive))} used`,
      "aria-label": `${label}: ${state}`,
      "aria-pressed": String(selection.has(member, drive)),
      onclick: () => selection.choose(member, drive),
    },
    level(usedFraction(drive)),
    tone !== "ok" && h("b", tone === "error" ? "×" : "!"),
  );
}

/** The squares of a node's drives. If any has a class, each class gets a labelled row. */
function driveCells(member, selection) {
  const cells = (drives) =>
    h(
      ".cells",
      drives.map((drive) => driveCell(member, drive, selection)),
    );
  if (!hasClasses(member)) return cells(member.drives);

  const byClass = Map.groupBy(member.drives, (drive) => drive.class ?? "other");
  const row = (kind) =>
    h(
      ".class",
      { role: "group", "aria-label": `${kind} drives of ${member.name}`, "data-key": kind },
      h("small", kind),
      cells(byClass.get(kind)),
    );
  return ["ssd", "hdd", "other"].filter((kind) => byClass.has(kind)).map(row);
}

/** A bar for each core, as high as its load. */
function coreStrip(member, cores) {
  const busiest = Math.max(0, ...cores.map((core) => core.utilization));
  const bar = (core) =>
    h(
      `span.${core.utilization > 0.9 ? "warn" : "accent"}`,
      { title: `Core ${core.core}: ${percent(core.utilization)}` },
      level(core.utilization),
    );
  return h(
    ".strip",
    { role: "img", "aria-label": `Cores of ${member.name}: the busiest is at ${percent(busiest)}` },
    cores.map(bar),
  );
}

function nodeTile(status, member, selection) {
  const report = reportOf(status, member);
  const condition = nodeCondition(member, report);
  const choose = () => selection.choose(member);
  return h(
    `article.node.${worstTone(status, member)}`,
    { "aria-label": member.name, "data-selected": selection.node === member.number },
    h(
      ".row",
      button(member.name, choose, "link", { "aria-pressed": String(selection.has(member)) }),
      condition.tone === "ok"
        ? member.role === "leader" && badge("leader")
        : conditionBadge(condition),
    ),
    driveCells(member, selection),
    report && coreStrip(member, report.cores),
  );
}

function zone(status, [zoneName, members], selection) {
  const label = `zone ${zoneName}`;
  const targets = members.map((member) => ({ node: member.number }));
  return h(
    "section.card.zone",
    {
      "aria-label": label,
      style: { flexGrow: members.length, flexBasis: `${members.length * 12 + 3}rem` },
    },
    h("header", h("h2", `Zone ${zoneName}`), members.length > 1 && whatIf(label, targets, "it")),
    h(
      ".nodes",
      members.map((member) => nodeTile(status, member, selection)),
    ),
  );
}

function driveDetails(member, drive) {
  const label = `drive ${drive.number} of ${member.name}`;
  return h(
    "section.drive",
    { "aria-label": label },
    h(".row", h("h3", `Drive ${drive.number}`), conditionBadge(driveCondition(member, drive))),
    h("code", drive.path),
    meter(usedFraction(drive), `Used space of ${label}`),
    h(
      "small",
      `${bytes(drive.used_bytes)} in ${counted(drive.shards, "shard")}`,
      drive.free_bytes != null && ` · ${bytes(drive.free_bytes)} free`,
      drive.class && ` · ${drive.class}`,
    ),
    drive.device &&
      h("small", drive.serial ? `${drive.device} · serial number ${drive.serial}` : drive.device),
    drive.counts && driveCounts(drive.counts),
    drive.cause && h("small", prose(drive.cause)),
    drive.next_step && notice("warn", ["Next: ", prose(drive.next_step)]),
    member.drives.length > 1 &&
      h(
        ".actions",
        whatIf(label, [{ node: member.number, drive: drive.number }]),
        member.state === "active" &&
          drainButton(label, drive.state, { node: member.node_id, drive: String(drive.number) }),
      ),
  );
}

function driveTable(member, selection) {
  const showsClass = hasClasses(member);
  const row = (drive) => {
    const choose = () => selection.choose(member, drive);
    const cells = [
      button(`Drive ${drive.number}`, choose, "link"),
      ...(showsClass ? [drive.class ?? "–"] : []),
      conditionBadge(driveCondition(member, drive)),
      bytes(drive.used_bytes),
      percent(usedFraction(drive)),
    ];
    return Object.assign(cells, { key: drive.number });
  };
  const heads = ["Drive", ...(showsClass ? ["Class"] : []), "State", "Used|number", "Full|number"];
  return table(heads, member.drives.map(row));
}

function coreTable(cores) {
  const row = (core) => [
    `Core ${core.core}`,
    [
      meter(
        core.utilization,
        `Load of core ${core.core}`,
        core.utilization > 0.9 ? "warn" : "accent",
      ),
      h("small", percent(core.utilization)),
    ],
    `${number(core.requests_per_second)}/s`,
    micros(core.p99_us),
  ];
  return table(["Core", "Load|load", "Requests|number", "p99|number"], cores.map(row));
}

function details(status, member, selection) {
  const report = reportOf(status, member);
  const drive = member.drives.find((drive) => selection.has(member, drive));
  const requests = sum(report?.cores ?? [], (core) => core.requests_per_second);
  return h(
    "section.card.details.stack",
    { "aria-label": "Details", "data-key": member.number },
    h("header", h("h2", member.name), conditionBadge(nodeCondition(member, report))),
    drive && driveDetails(member, drive),
    facts([
      ["Role", member.role ?? "none"],
      ["Host", `${member.host} · ${member.listen}`],
      ["Version", member.version],
      report && ["Requests", `${number(requests)}/s`],
      report?.waits_for.length > 0 && ["Waits for", report.waits_for.join(", ")],
    ]),
    h(
      ".actions",
      whatIf(member.name, [{ node: member.number }]),
      drainButton(member.name, member.state, { node: member.node_id }),
    ),
    driveTable(member, selection),
    report && coreTable(report.cores),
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
    `${number(job.done_blobs)} (${bytes(job.done_bytes)})`,
    `${bytes(job.bytes_per_second)}/s`,
  ];
}

function jobs(status) {
  const shown = status.jobs.filter(
    (job) => job.running || job.errors > 0 || status.data.pending[job.name]?.blobs > 0,
  );
  if (shown.length === 0) return h("p.muted", "All jobs are idle.");
  return table(
    ["Job", "State", "Progress", "Done|number|wide", "Rate|number|wide"],
    shown.map((job) => Object.assign(jobRow(status, job), { key: job.name })),
  );
}

/** The node whose details are shown, and one of its drives, by their numbers. */
class Selection {
  node;
  drive;

  constructor(onChoice) {
    this.onChoice = onChoice;
  }

  has(member, drive) {
    return this.node === member.number && this.drive === drive?.number;
  }

  choose(member, drive) {
    this.node = member.number;
    this.drive = drive?.number;
    this.onChoice();
  }

  /**
   * Returns the selected member. The initial selection is a member with a problem, if there is one.
   */
  member(status) {
    const isTroubled = (member) => worstTone(status, member) !== "ok";
    const selected = status.members.find((member) => member.number === this.node);
    if (selected) return selected;

    const first = status.members.find(isTroubled) ?? status.members[0];
    this.node = first?.number;
    this.drive = undefined;
    return first;
  }
}

export function clusterPage() {
  const selection = new Selection(() => {
    redraw();
    element.querySelector(".details header").scrollIntoView({ block: "nearest" });
  });
  const { element, redraw } = live((status) => {
    const member = selection.member(status);

    const zones = [...Map.groupBy(status.members, (member) => member.zone)];
    zones.sort(([first], [second]) => first.localeCompare(second, "en", { numeric: true }));
    return h(
      ".cluster",
      h(
        ".stack",
        healthNotice(status),
        h(
          ".zones",
          zones.map((entry) => zone(status, entry, selection)),
        ),
        h(
          "small",
          "Each square shows how full a drive is. Each bar shows the load of a core.",
        ),
        card("Jobs", jobs(status)),
      ),
      member && details(status, member, selection),
    );
  });
  return [header("Cluster"), element];
}
