// Long-running work, such as uploads and deletes. Its panel stays while the user visits other
// pages.

import { counted } from "./format.js";
import { button, h, meter, name, refresh, show } from "./ui.js";

const ATTEMPTS = 4;
/** The number of failures that a task lists by name. */
const LISTED_FAILURES_MAX = 50;

/**
 * A queue runs one task at a time, with `width` concurrent requests. A browser opens only six
 * connections to a node, and the page itself needs one of them.
 */
const newQueue = (element, width) => ({ element, width, last: Promise.resolve() });
export const UPLOADS = newQueue(h("section.uploads", { "aria-label": "Uploads" }), 3);
export const CHANGES = newQueue(h("section.changes", { "aria-label": "Changes" }), 2);
export const taskPanel = h(".tasks", UPLOADS.element, CHANGES.element);

const running = new Set();

addEventListener("beforeunload", (event) => running.size > 0 && event.preventDefault());

/** Stops all tasks because the session has ended. The panel still shows how far they got. */
export function interruptTasks() {
  running.forEach((task) => task.cancel("Stopped: the session has ended."));
}

export function cancelTasks() {
  running.forEach((task) => task.cancel());
  show(UPLOADS.element);
  show(CHANGES.element);
}

class Task {
  #controller = new AbortController();
  #progress = h("div", h("small", "Waiting"));
  #interruption;
  #failures = h("ul.failures", { tabindex: 0, "aria-label": "Failures" });
  #button = button(
    "Cancel",
    () => (running.has(this) ? this.cancel() : this.row.remove()),
    "small",
  );
  signal = this.#controller.signal;
  failureCount = 0;

  constructor(title, width) {
    this.title = title;
    this.width = width;
    this.row = h(".task", h(".row", name(title), this.#button), this.#progress, this.#failures);
  }

  /** `interruption` is the reason to show, unless the user has cancelled the task. */
  cancel(interruption) {
    this.#interruption = interruption;
    this.#button.textContent = "Cancelling";
    this.#controller.abort();
  }

  /** `fraction` is null if the total is unknown. */
  report(text, fraction = null) {
    refresh(this.#progress, fraction != null && meter(fraction, this.title), h("small", text));
  }

  /** Records that one object has failed. The task continues. */
  fail(key, message) {
    this.failureCount++;
    if (this.failureCount <= LISTED_FAILURES_MAX)
      this.#failures.append(h("li.problem", name(key), `: ${message}`));
  }

  /** Retries a request after transient errors. */
  async retry(request) {
    for (let attempt = 1; ; attempt++) {
      this.signal.throwIfAborted();
      try {
        return await request();
      } catch (error) {
        if (attempt === ATTEMPTS || ![0, 500, 503].includes(error.status)) throw error;
        await new Promise((resolve) => setTimeout(resolve, 500 * 2 ** attempt));
      }
    }
  }

  /**
   * Calls `step` for each item, several at a time. A failed item is recorded under its source
   * `from`, or else its `key`. The task stops if the node does not respond.
   */
  async forEach(items, step) {
    const pending = items.values();
    let outage;
    const work = async () => {
      for (const item of pending) {
        if (this.signal.aborted || outage) return;
        try {
          await step(item);
        } catch (error) {
          if (error.name === "AbortError") return;
          this.fail(item.from ?? item.key, error.message);
          if (error.code === "Unreachable" && !error.mayBeRefusal) outage = error;
        }
      }
    };

    await Promise.all(Array.from({ length: this.width }, work));
    this.signal.throwIfAborted();
    if (outage) throw outage;
  }

  /** Shows the end of the task: what it has done, and the error that stopped it, if any. */
  conclude(summary, error) {
    const problems = [
      this.failureCount > 0 && `${counted(this.failureCount, "failure")}.`,
      error &&
        (this.signal.aborted ? (this.#interruption ?? "Cancelled.") : `Stopped: ${error.message}`),
    ].filter(Boolean);

    show(
      this.#progress,
      h("small", { role: "status" }, summary),
      problems.length > 0 && h("small.problem", { role: "alert" }, problems.join(" ")),
    );
    this.#button.textContent = "Close";
    if (problems.length === 0) setTimeout(() => this.row.remove(), 8000);
  }
}

/**
 * Queues work that changes objects. `run(task)` does the work. `summarise()` returns a text about
 * what has been done, and is called however the task ends.
 */
export function startTask(queue, title, run, summarise) {
  const task = new Task(title, queue.width);
  let hasBegun = false;
  const end = (error) => {
    running.delete(task);
    task.conclude(summarise(), error);
  };

  task.signal.addEventListener("abort", () => hasBegun || end(task.signal.reason));
  running.add(task);
  queue.element.append(task.row);

  queue.last = queue.last.then(async () => {
    if (task.signal.aborted) return;
    hasBegun = true;
    await run(task).then(() => end(), end);
    dispatchEvent(new CustomEvent("objectschange"));
  });
}
