// The busiest buckets and keys of the whole cluster, with their current rates.

import { admin } from "../lib/api.js";
import { bytes, number } from "../lib/format.js";
import {
  card,
  empty,
  failure,
  h,
  header,
  loading,
  name,
  notice,
  poll,
  refresh,
  table,
} from "../lib/ui.js";

const ROWS_MAX = 20;
const COLUMNS = [
  "Requests/s|number",
  "4xx/s|number|wide",
  "5xx/s|number|wide",
  "In/s|number",
  "Out/s|number",
];

function row(rates) {
  const cells = [
    name(rates.name),
    number(rates.requests_per_second),
    number(rates.client_errors_per_second),
    number(rates.server_errors_per_second),
    bytes(rates.bytes_in_per_second),
    bytes(rates.bytes_out_per_second),
  ];
  return Object.assign(cells, { key: rates.name });
}

const ranking = (noun, allRates) =>
  allRates.length > 0 ? table([noun, ...COLUMNS], allRates.map(row)) : empty("No recent requests");

const view = ({ buckets, keys, missing }) => [
  missing.length > 0 &&
    notice("warn", `The traffic of some nodes is missing. ${missing.join("; ")}`),
  card("Busiest buckets", ranking("Bucket", buckets)),
  card("Busiest keys", ranking("Key", keys)),
  h(
    "small",
    "The rates cover the requests that have ended in the last 5 to 10 seconds. ",
    "Temporary credentials count for their key or role.",
  ),
];

export function trafficPage() {
  const element = h(".stack", loading());
  poll(element, async () =>
    refresh(element, await admin("get-traffic", { count: ROWS_MAX }).then(view, failure)),
  );
  return [header("Traffic"), element];
}
