// The console's frame: the session, the navigation, the colour theme, and the routing from the URL
// to a page.

import { resume, session, signOut } from "./lib/api.js";
import { bucketPage } from "./pages/bucket.js";
import { bucketsPage } from "./pages/buckets.js";
import { clusterPage } from "./pages/cluster.js";
import { href } from "./lib/format.js";
import { keysPage } from "./pages/keys.js";
import { objectPage } from "./pages/object.js";
import { objectsPage } from "./pages/objects.js";
import { overviewPage } from "./pages/overview.js";
import { recoveryPage } from "./pages/recovery.js";
import { brand, returnFromProvider, signInPage } from "./pages/sign-in.js";
import { cancelTasks, interruptTasks, taskPanel } from "./lib/tasks.js";
import { tracePage } from "./pages/trace.js";
import { trafficPage } from "./pages/traffic.js";
import { button, empty, failure, h, header, icon, name, show } from "./lib/ui.js";

const SECTIONS = [
  { name: "overview", title: "Overview", needsAdmin: true, pages: { overview: overviewPage } },
  { name: "cluster", title: "Cluster", needsAdmin: true, pages: { cluster: clusterPage } },
  {
    name: "buckets",
    title: "Buckets",
    pages: {
      buckets: bucketsPage,
      bucket: bucketPage,
      history: recoveryPage,
      objects: objectsPage,
      object: objectPage,
    },
  },
  { name: "keys", title: "Keys", needsAdmin: true, pages: { keys: keysPage } },
  { name: "traffic", title: "Traffic", needsAdmin: true, pages: { traffic: trafficPage } },
  { name: "trace", title: "Trace", needsAdmin: true, pages: { trace: tracePage } },
];

const ROLES = { observe: "Read-only administrator", operate: "Administrator" };

const app = document.getElementById("app");

function toggleTheme() {
  const systemTheme = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const isDark = (localStorage.getItem("theme") ?? systemTheme) === "dark";
  localStorage.setItem("theme", isDark ? "light" : "dark");
  applyTheme();
}

function applyTheme() {
  document.documentElement.style.colorScheme = localStorage.getItem("theme") ?? "";
}

const closeDialogs = () =>
  document.querySelectorAll("dialog:not(.lasting)").forEach((dialog) => dialog.close());

function describeSession() {
  if (session.person) return `Role ${session.name}`;
  return ROLES[session.level] ?? "Restricted key";
}

function showSignIn(reason) {
  signInPage(app, render, reason);
  app.append(taskPanel);
}

function render() {
  closeDialogs();
  if (!session) return showSignIn();

  const [, path = "", query] = location.hash.match(/^#\/([^?]*)\??(.*)$/) ?? [];
  const sections = SECTIONS.filter((section) => session.level || !section.needsAdmin);
  const page = path || sections[0].name;
  const current = sections.find((section) => Object.hasOwn(section.pages, page));

  const link = (section) =>
    h(
      "a",
      { href: href(section.name), "aria-current": section === current ? "page" : null },
      icon(section.name),
      section.title,
    );

  const content = current?.pages[page](Object.fromEntries(new URLSearchParams(query))) ?? [
    header("Not available"),
    h(
      ".card",
      empty(
        "This page does not exist, or needs an admin key",
        h("a", { href: href("") }, "Go to the start page"),
      ),
    ),
  ];

  const account = h(
    ".account",
    h(
      ".who",
      h("strong", name(session.person ?? session.name)),
      h("small", `${describeSession()} · v${session.version}`),
    ),
    h(
      ".actions",
      button("Theme", toggleTheme, "plain", { title: "Switch between light and dark" }),
      button("Sign out", signOut),
    ),
  );

  show(
    app,
    h("aside", brand(), h("nav", { "aria-label": "Sections" }, sections.map(link)), account),
    h("main", content),
    taskPanel,
  );
  document.title = `${app.querySelector("h1").textContent} · Hamster`;
  app.querySelector("h1").focus();
}

async function start() {
  try {
    await resume();
  } catch (error) {
    const useAnotherKey = button("Use another key", () => signInPage(app, render));
    show(app, h("main.sign-in", h(".card", brand(), failure(error, start), useAnotherKey)));
    return;
  }
  render();
}

addEventListener("hashchange", render);
addEventListener("signout", (event) => {
  // The event has a reason only if the user did not sign out, as when the session expires.
  if (event.detail) interruptTasks();
  else cancelTasks();
  closeDialogs();
  showSignIn(event.detail);
});
// Another tab has signed in or out.
addEventListener("storage", (event) => {
  if (event.key === "theme") applyTheme();
  if (event.key === "signed-out") {
    cancelTasks();
    document.querySelector("dialog.lasting")?.close();
  }

  if (event.key !== "token") return;
  interruptTasks();
  closeDialogs();
  show(app);
  start();
});
applyTheme();
if (!(await returnFromProvider(app, render))) start();
