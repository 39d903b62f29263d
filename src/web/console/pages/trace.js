// The S3 requests of all nodes, shown as they finish.

import { admin } from "../lib/api.js";
import { bytes, counted, micros, words } from "../lib/format.js";
import { bucketRights, publicBadge } from "../lib/rights.js";
import {
  badge,
  button,
  dialog,
  empty,
  facts,
  failure,
  field,
  h,
  header,
  input,
  name,
  notice,
  poll,
  refresh,
  select,
  table,
} from "../lib/ui.js";

const ROWS_MAX = 200;
const POLL_MS = 500;
const STATUSES = [
  ["", "All"],
  ["4,5", "Errors"],
  ["4", "Client errors (4xx)"],
  ["5", "Server errors (5xx)"],
];

const callerOf = (request) =>
  request.person ? `${request.person} as ${request.key_name}` : (request.key_name ?? "anonymous");

function toneOf(status) {
  if (status >= 500) return "error";
  return status >= 400 ? "warn" : "plain";
}

function details(request) {
  const stages = Object.entries(request.stages_us ?? {}).filter(([, us]) => us > 0);
  return dialog(
    request.operation ?? "Request",
    facts([
      ["Request ID", h("code", request.request_id)],
      ["Node", request.node],
      ["Caller", [name(callerOf(request)), ` from ${request.client}`]],
      request.bucket && ["Resource", name([request.bucket, request.key].join("/"))],
      ["Status", [request.status, request.error].join(" ")],
      ["Bytes", `${bytes(request.bytes_in)} in, ${bytes(request.bytes_out)} out`],
      ["Duration", micros(request.duration_us)],
      ...stages.map(([stage, us]) => [`Stage ${stage}`, micros(us)]),
    ]),
  );
}

/** One trace, and the newest requests that it has returned. */
class Trace {
  // JSON numbers are exact up to 2 ** 53.
  #id = Math.floor(Math.random() * 2 ** 53);
  #hasStarted = false;
  /** The rights in the buckets of the requests, and when they were fetched. */
  #buckets = new Map();
  #bucketsAt = 0;
  requests = [];
  dropped = 0;
  hasGap = false;
  missing = [];

  constructor({ buckets = "", statuses = "", slower = "" }) {
    this.filter = {
      buckets: words(buckets),
      statuses: words(statuses).map(Number),
      min_duration_us: Math.round(slower * 1000),
    };
  }

  async read() {
    const page = await admin("read-trace", { id: this.#id, filter: this.filter });
    this.hasGap ||= this.#hasStarted && page.started.length > 0;
    this.#hasStarted = true;
    this.dropped += page.dropped;
    this.missing = page.missing;
    this.requests = [...page.requests.reverse(), ...this.requests].slice(0, ROWS_MAX);

    const names = this.requests.map((request) => request.bucket).filter(Boolean);
    if (Date.now() - this.#bucketsAt > 10000 || names.some((name) => !this.#buckets.has(name))) {
      this.#buckets = await bucketRights(names);
      this.#bucketsAt = Date.now();
    }
  }

  #row(request) {
    const cells = [
      button(new Date(request.ended_ms).toLocaleTimeString(), () => details(request), "link", {
        title: "Show the details",
      }),
      badge(String(request.status), toneOf(request.status)),
      request.operation ?? "",
      [
        name([request.bucket, request.key].filter(Boolean).join("/")),
        " ",
        publicBadge(this.#buckets.get(request.bucket)),
      ],
      name(callerOf(request)),
      request.node,
      bytes(Math.max(request.bytes_in, request.bytes_out)),
      micros(request.duration_us),
    ];
    return Object.assign(cells, { key: request.request_id });
  }

  view() {
    const columns = ["Time", "Status", "Operation|wide", "Resource", "Caller|wide", "Node|wide"];
    return [
      this.missing.length > 0 &&
        notice("warn", `The requests of some nodes are missing. ${this.missing.join("; ")}`),
      this.dropped > 0 &&
        notice(
          "warn",
          `There were too many requests: ${counted(this.dropped, "request")} left out.`,
        ),
      this.hasGap && notice("plain", "The trace was interrupted, so it has gaps."),
      this.requests.length === 0
        ? empty("Waiting for requests", "Each appears here when it ends.")
        : table(
            [...columns, "Size|number|wide", "Duration|number"],
            this.requests.map((request) => this.#row(request)),
          ),
    ];
  }
}

export function tracePage() {
  let trace = new Trace({});
  let isPaused = false;
  const list = h(".stack");

  poll(
    list,
    async () => {
      const current = trace;
      if (isPaused) return;
      const view = await current.read().then(() => current.view(), failure);
      if (current === trace && !isPaused) refresh(list, view);
    },
    POLL_MS,
  );

  const pause = button("Pause", () => {
    isPaused = !isPaused;
    pause.textContent = isPaused ? "Resume" : "Pause";
  });
  const onsubmit = (event) => {
    event.preventDefault();
    trace = new Trace(Object.fromEntries(new FormData(event.target)));
    refresh(list, trace.view());
  };

  const filters = h(
    "form.filters",
    { onsubmit },
    field("Buckets", input("buckets", { placeholder: "All" })),
    field("Status", select("statuses", STATUSES)),
    field("Slower than, in ms", input("slower", { type: "number", min: 0, step: "any" })),
    h("button.plain", "Apply"),
  );
  return [header("Trace", pause), h(".card.stack", filters, list)];
}
