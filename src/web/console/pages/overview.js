// The overview: health, capacity and load. Also the parts that the cluster page shares.

import { admin } from "../lib/api.js";
import { chart } from "../lib/chart.js";
import { blobs, bytes, counted, href, micros, number, sum } from "../lib/format.js";
import { rulesCard } from "./targets.js";
import {
  badge,
  card,
  facts,
  failure,
  h,
  header,
  loading,
  meter,
  notice,
  poll,
  prose,
  refresh,
  table,
} from "../lib/ui.js";

export const TONES = { OK: "ok", WARN: "warn", ERROR: "error" };
const VERDICTS = {
  OK: "The cluster is healthy",
  WARN: "The cluster needs attention",
  ERROR: "The cluster needs attention now",
};
/** The headlines of the checks that are errors, the most serious first. */
const ERRORS = {
  no_quorum: "This node is not serving requests",
  no_node_ready: "No node is serving requests",
  lost: "Some objects are lost",
  unavailable: "Some objects may be unreadable",
  writes_impossible: "New objects cannot be stored",
  metadata_inconsistent: "A node's metadata is damaged",
  critical: "Some objects have no redundancy left",
  sweep_held: "A drive does not match the metadata",
};
const STATES = {
  healthy: "ok",
  misplaced: "plain",
  degraded: "warn",
  critical: "error",
  unavailable: "error",
  lost: "error",
};

const CHECKS_PER_KIND = 3;
const HISTORY_POLL_MS = 10000;

/** Returns a member's own report; undefined if it did not respond. */
export const reportOf = (status, member) =>
  member.number === status.number ? status : member.status;

/** Sums the load of all cores, as the node does for its samples. */
function currentLoad(status) {
  const cores = status.members.flatMap((member) => reportOf(status, member)?.cores ?? []);
  const total = (field) => sum(cores, (core) => core[field]);
  const requests = total("requests_per_second");
  return {
    at: Date.now(),
    requests_per_second: requests,
    bytes_in_per_second: total("bytes_in_per_second"),
    bytes_out_per_second: total("bytes_out_per_second"),
    p50_us: requests && sum(cores, (core) => core.p50_us * core.requests_per_second) / requests,
    p99_us: Math.max(0, ...cores.map((core) => core.p99_us)),
  };
}

/**
 * Polls the status. Returns an `element` that shows `render(status)`, and a function `redraw` that
 * renders it again. If a refresh fails, the element shows the error instead of an outdated status.
 */
export function live(render) {
  const element = h(".stack", loading());
  let status;
  const redraw = () => status && refresh(element, render(status));
  poll(element, async () => {
    try {
      status = await admin("get-status");
      redraw();
    } catch (error) {
      status = null;
      refresh(element, failure(error));
    }
  });
  return { element, redraw };
}

function headline({ status, checks }) {
  const worst = Object.keys(ERRORS).find((name) => checks.some((check) => check.name === name));
  return ERRORS[worst] ?? VERDICTS[status];
}

/**
 * Lists checks. Only a few of each kind are expanded, so that many faulty drives cannot push an
 * error off the screen.
 */
function checkLines(checks, selector) {
  const line = (check) => h(selector, prose(check.message));
  return [...Map.groupBy(checks, (check) => check.name).values()].map((sameKind) => {
    const hidden = sameKind.slice(CHECKS_PER_KIND);
    const more = h("summary", `${number(hidden.length)} more of this kind`);
    return [
      sameKind.slice(0, CHECKS_PER_KIND).map(line),
      hidden.length > 0 && h("details", more, hidden.map(line)),
    ];
  });
}

/** Shows a cause, its consequences and the next step. */
function findingItem(checks, finding) {
  const causes = finding.causes.map((position) => checks[position]);
  const consequences = finding.consequences.map((position) => checks[position]);
  return h(
    "li",
    { "data-key": finding.next_step },
    finding.status === "OK" ? badge("Note") : badge(finding.status, TONES[finding.status]),
    h(
      "div",
      checkLines(causes, "p"),
      checkLines(consequences, "p.consequence"),
      h("small", "Next: ", prose(finding.next_step)),
    ),
  );
}

/** A notice for pages that have no room for the findings; nothing while the cluster is healthy. */
export function healthNotice({ health, data }) {
  if (!data.is_current)
    return notice(
      "error",
      "This node has no quorum. What it shows may be out of date, and it can change nothing.",
    );
  const link = h("a", { href: href("") }, "See the findings");
  return health.status !== "OK" && notice(TONES[health.status], [`${headline(health)}. `, link]);
}

function health({ status, checks, findings }) {
  const items = findings.map((finding) => findingItem(checks, finding));
  return h(
    `section.card.health.${TONES[status]}`,
    { "aria-label": "Health" },
    h("header", h("h2", h("i.dot"), headline({ status, checks })), badge(status, TONES[status])),
    items.length > 0 && h("ul.checks", items),
  );
}

function tiles({ data, members }) {
  const tile = (label, value, detail) =>
    h("section.card.tile", { "aria-label": label }, h("h2", label), h("strong", value), detail);
  const used = data.used_bytes / (data.used_bytes + data.free_bytes);
  const drives = members.flatMap((member) => member.drives);

  return h(
    ".grid.tiles",
    tile("Capacity", `${bytes(data.used_bytes)} used`, [
      meter(used, "Used capacity", used > 0.9 ? "error" : "accent"),
      h("small", `${bytes(data.free_bytes)} free, room for ${bytes(data.usable_bytes)} of objects`),
    ]),
    tile(
      "Objects",
      number(data.objects),
      h(
        "small",
        `${bytes(data.object_bytes)} in ${counted(data.buckets, "bucket")}`,
        data.history && `, and ${bytes(data.history.bytes)} of history`,
      ),
    ),
    tile(
      "Nodes",
      `${members.filter((member) => member.reachable).length} of ${members.length} up`,
      h("small", counted(drives.length, "drive")),
    ),
    tile(
      "Tolerates the loss of",
      counted(data.tolerates.nodes, "node"),
      h(
        "small",
        `or ${counted(data.tolerates.drives, "drive")}, or ${counted(data.tolerates.zones, "zone")}`,
      ),
    ),
  );
}

function redundancy(data) {
  const rows = Object.entries(STATES).filter(
    ([state]) => state === "healthy" || data[state].blobs > 0,
  );
  return table(
    ["State", "Objects or parts|number", "Size|number"],
    rows.map(([state, tone]) => [
      badge(state, tone),
      number(data[state].blobs),
      bytes(data[state].bytes),
    ]),
  );
}

/** A table of the SSDs and the hard drives. */
function driveClasses(classes) {
  const row = (kind) => [
    kind.spilled.blobs > 0 ? badge(`${kind.name}, spilled`, "warn") : kind.name,
    number(kind.drives),
    bytes(kind.used_bytes),
    bytes(kind.free_bytes),
    kind.usable_bytes == null ? "shared" : bytes(kind.usable_bytes),
    kind.narrowed_profile ? `${kind.profile}, now ${kind.narrowed_profile}` : kind.profile,
    kind.small_profile,
    `${counted(kind.tolerates.nodes, "node")} or ${counted(kind.tolerates.drives, "drive")}`,
  ];
  const heads = [
    "Class",
    "Drives|number|wide",
    "Used|number|wide",
    "Free|number|wide",
    "Room|number",
    "Large objects",
    "Small objects",
    "Tolerates the loss of|wide",
  ];

  return h(
    ".stack",
    table(heads, classes.map(row)),
    h(
      "small",
      "Profiles give data + parity shards. The room is for large objects, after parity and reserves.",
      classes.some((kind) => kind.usable_bytes == null) &&
        " A class whose room is shared needs the other drives too.",
    ),
  );
}

const identity = (status) =>
  facts([
    ["Name", status.cluster_name],
    [
      status.data.classes.length > 0 ? "Profile of large objects" : "Profile",
      `${status.data.profile} (data + parity shards)`,
    ],
    ["Leader", status.members.find((member) => member.role === "leader")?.name ?? "none"],
    ["Encryption at rest", status.encryption ? "on" : "off"],
    ...Object.entries(status.data.pending)
      .filter(([, count]) => count.blobs > 0)
      .map(([job, count]) => [`Waiting for ${job}`, blobs(count)]),
  ]);

function charts(samples) {
  const traffic = [
    ["In", "bytes_in_per_second"],
    ["Out", "bytes_out_per_second"],
  ];
  const latencies = [
    ["Median", "p50_us"],
    ["Worst p99", "p99_us"],
  ];
  const requests = [["All nodes", "requests_per_second"]];

  return h(
    ".grid.charts",
    card(
      "Requests",
      chart(samples, requests, (rate) => `${number(rate)}/s`, 10),
    ),
    card(
      "Throughput",
      chart(samples, traffic, (rate) => `${bytes(rate)}/s`, 1 << 20),
    ),
    card("Latency", chart(samples, latencies, micros, 10000)),
  );
}

/** Returns the `samples` of the last hour, and what is `missing` from them. */
async function loadHistory() {
  try {
    const { points, missing } = await admin("get-load-history");
    const now = Date.now();
    // A point covers the ten seconds before its age, so date it in the middle of them.
    const dated = (point) => ({ ...point, at: now - (point.age_seconds + 5) * 1000 });
    return { samples: points.map(dated), missing };
  } catch (error) {
    return { samples: [], missing: [error.message] };
  }
}

export function overviewPage() {
  let history = { samples: [], missing: [] };
  const { element, redraw } = live((status) => [
    health(status.health),
    tiles(status),
    charts([...history.samples, currentLoad(status)]),
    history.missing.length > 0 &&
      h("small", `The charts are incomplete. ${history.missing.join("; ")}`),
    status.data.classes.length > 0 && card("Drive classes", driveClasses(status.data.classes)),
    rulesCard(status),
    h(
      ".grid.halves",
      card("Redundancy", redundancy(status.data)),
      card("Cluster", identity(status)),
    ),
  ]);

  const followHistory = async () => {
    history = await loadHistory();
    redraw();
  };
  poll(element, followHistory, HISTORY_POLL_MS);
  return [header("Overview"), element];
}
