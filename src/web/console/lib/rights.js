// Asks the node what the session may do, and whether a bucket is public.

import { checkRights } from "./api.js";
import { badge, h, show } from "./ui.js";

/**
 * The node's limit on places multiplied by actions, and a size safely below its limit on requests.
 */
const CHECKS_MAX = 1024;
const REQUEST_BYTES_MAX = 48 << 10;

/**
 * If the node does not answer, the console offers everything, and the node rejects what is not
 * allowed.
 */
const UNKNOWN = { may: () => true, isPublic: null, historyFrom: null, entrances: [] };

function inBatches(places, actionCount) {
  const batches = [];
  let bytes = Infinity;
  for (const place of places) {
    const size = new Blob([JSON.stringify(place)]).size;
    const isFull =
      bytes + size > REQUEST_BYTES_MAX || (batches.at(-1).length + 1) * actionCount > CHECKS_MAX;
    if (isFull) {
      batches.push([]);
      bytes = 0;
    }
    batches.at(-1).push(place);
    bytes += size;
  }
  return batches;
}

/**
 * Returns the rights at each place. A place has a `bucket`, and for a folder or an object also a
 * `path` and `is_object`. Actions are named without `s3:`. In each result, `may(...actions)` is
 * true if all of these actions may succeed, `historyFrom` is the first second of the bucket's
 * history if it keeps one, and `viewStem` is the prefix of the names of its views.
 */
export async function rightsOf(places, actions = []) {
  const all = [];
  for (const batch of inBatches(places, Math.max(1, actions.length))) {
    try {
      const answers = await checkRights(
        batch,
        actions.map((action) => `s3:${action}`),
      );
      for (const answer of answers) {
        const may = (...needed) =>
          needed.every((action) => answer.actions.includes(`s3:${action}`));
        all.push({
          may,
          isPublic: answer.is_public,
          historyFrom: answer.history_from_s,
          viewStem: answer.view_stem,
          entrances: answer.entrances,
        });
      }
    } catch {
      all.push(...batch.map(() => UNKNOWN));
    }
  }
  return all;
}

export const rightsAt = async (place, actions) => (await rightsOf([place], actions))[0];

/** Returns the rights in each of these buckets, keyed by the bucket's name. */
export async function bucketRights(buckets, actions) {
  const names = [...new Set(buckets)];
  const all = await rightsOf(
    names.map((bucket) => ({ bucket })),
    actions,
  );
  return new Map(names.map((bucket, index) => [bucket, all[index]]));
}

/** Marks a bucket that is public, or may be. */
export function publicBadge(rights) {
  if (rights?.isPublic === null) return badge("public or private: unknown");
  return Boolean(rights?.isPublic) && badge("public", "warn");
}

/** An element that shows `render(rights)` once a promise of rights is fulfilled. */
export function withRights(selector, promise, render) {
  const element = h(selector);
  promise.then((rights) => show(element, render(rights)));
  return element;
}
