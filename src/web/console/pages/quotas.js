// The usage and the quotas of tenants and folders.

import { admin, allPages, mayOperate, requireUnchanged } from "../lib/api.js";
import { bytes, number } from "../lib/format.js";
import { card, edit, empty, field, h, input, meter, table } from "../lib/ui.js";
import { count } from "./rules.js";

const GIB = 1 << 30;

/**
 * Shows the usage of the limit that is closest to being reached. `usage` describes a bucket, a
 * tenant or a folder.
 */
export function quotaUse(usage) {
  const limits = [
    [usage?.charged_bytes ?? usage?.bytes + usage?.upload_bytes, usage?.quota_bytes, bytes],
    [usage?.charged_objects ?? usage?.objects, usage?.quota_objects, (n) => `${number(n)} objects`],
    [usage?.buckets, usage?.quota_buckets, (n) => `${number(n)} buckets`],
  ].filter(([, limit]) => limit);
  if (limits.length === 0) return h("small", "No quota");

  const used = Math.max(...limits.map(([amount, limit]) => amount / limit));
  const texts = limits.map(([, limit, format]) => format(limit));
  return [
    meter(used, "Used quota", used > 0.9 ? "error" : "accent"),
    h("small", `${Math.round(used * 100)} % of ${texts.join(" or ")}`),
  ];
}

/** Returns the card that lists the tenants and folders. */
export async function prefixQuotas(reload) {
  const after = (last) => ({ after: last?.prefix });
  const reports = await allPages("list-prefix-quotas", "prefixes", after);

  const heads = ["Name", "Objects|number", "Size|number", "History|number", "Quota|wide", ""];
  const rows = reports.map((report) => row(report, reload));
  const content = rows.length ? table(heads, rows) : empty("No tenant or folder is tracked");
  return card("Tenants and folders", content, mayOperate() && addButton(reports, reload));
}

function row(report, reload) {
  const historyLimit = report.quota_history_bytes ?? report.quota_bytes;
  const history = bytes(report.history_bytes) + (historyLimit ? ` of ${bytes(historyLimit)}` : "");
  const usage = report.is_counted
    ? [number(report.objects), bytes(report.bytes), history, quotaUse(report)]
    : ["–", "–", "–", h("small", "Being counted")];

  const actions = mayOperate() && [editButton(report, reload), removeButton(report, reload)];
  return [report.prefix, ...usage, h(".actions", actions)];
}

function addButton(reports, reload) {
  const fields = () => [
    field(
      "Tenant or folder",
      input("prefix", { required: true }),
      "alice-* is all buckets with that prefix, and home/alice/ is a folder.",
    ),
    ...limitFields({ buckets: 0 }),
  ];

  const submit = (values) => {
    // Empty fields would remove the limits that the prefix has already.
    if (reports.some((report) => report.prefix === values.prefix))
      throw new Error(`${values.prefix} is tracked already. Change its limits in the table.`);
    return save(values.prefix, values);
  };
  return edit("Add quota", fields, submit, reload, { action: "Add" });
}

function editButton(report, reload) {
  const { prefix } = report;
  const limits = (it) => [it.quota_bytes, it.quota_objects, it.quota_buckets, it.quota_history_bytes];

  const submit = async (values) => {
    requireUnchanged(limits(report), limits(await admin("show-prefix-quota", { prefix })));
    return save(prefix, values);
  };
  return edit("Set quota", () => limitFields(report), submit, reload, { title: prefix });
}

function removeButton({ prefix }, reload) {
  const effect = () => h("p", `${prefix} loses its limits, and its usage is no longer tracked.`);
  const submit = () => admin("remove-prefix-quota", { prefix });
  return edit("Remove", effect, submit, reload, { danger: true });
}

function limitFields(report) {
  const gib = (name, limit) =>
    input(name, { type: "number", min: 0, step: "any", value: limit && limit / GIB });

  return [
    field("Size limit in GiB", gib("gib", report.quota_bytes), "Empty for no limit."),
    field(
      "Limit of objects",
      count("objects", report.quota_objects),
      "Every version, delete marker and open upload counts.",
    ),
    report.buckets != null &&
      field("Limit of buckets", count("buckets", report.quota_buckets), "Only for a tenant."),
    field(
      "History limit in GiB",
      gib("history", report.quota_history_bytes),
      "Empty for the same as the size limit.",
    ),
  ];
}

function save(prefix, values) {
  return admin("change-prefix-quota", {
    prefix,
    bytes: Math.ceil(values.gib * GIB),
    objects: Number(values.objects),
    buckets: Number(values.buckets ?? 0),
    history_bytes: Math.ceil(values.history * GIB),
  });
}
