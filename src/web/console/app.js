// The console's frame: sign-in, navigation, the colour theme, and the choice of a page by the
// address.

import { resume, session, signIn, signOut } from "./api.js";
import { bucketPage } from "./bucket.js";
import { bucketsPage } from "./buckets.js";
import { clusterPage } from "./cluster.js";
import { href } from "./format.js";
import { keysPage } from "./keys.js";
import { objectPage } from "./object.js";
import { objectsPage } from "./objects.js";
import { overviewPage } from "./overview.js";
import { button, empty, failure, field, form, h, header, icon, input, notice, show } from "./ui.js";
import { cancelUploads, uploads } from "./upload.js";

const SECTIONS = [
  { name: "overview", title: "Overview", needsAdmin: true, pages: { overview: overviewPage } },
  { name: "cluster", title: "Cluster", needsAdmin: true, pages: { cluster: clusterPage } },
  {
    name: "buckets",
    title: "Buckets",
    pages: { buckets: bucketsPage, bucket: bucketPage, objects: objectsPage, object: objectPage },
  },
  { name: "keys", title: "Keys", needsAdmin: true, pages: { keys: keysPage } },
];

const ROLES = { observe: "Read-only administrator", operate: "Administrator" };

const app = document.getElementById("app");
const brand = () => h(".brand", h("img", { src: "assets/logo.svg", alt: "" }), "Hamster");

function toggleTheme() {
  const systemTheme = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const isDark = (localStorage.getItem("theme") ?? systemTheme) === "dark";
  localStorage.setItem("theme", isDark ? "light" : "dark");
  applyTheme();
}

function applyTheme() {
  document.documentElement.style.colorScheme = localStorage.getItem("theme") ?? "";
}

function signInPage(reason) {
  const fields = [
    reason && notice("warn", reason),
    field("Access key ID", input("access_key_id", { required: true, autocomplete: "username" })),
    field(
      "Secret key",
      input("secret_access_key", {
        required: true,
        type: "password",
        autocomplete: "current-password",
      }),
    ),
    !isSecureContext &&
      notice(
        "warn",
        "This connection is not encrypted: anyone on its network can read the secret.",
      ),
  ];
  const submit = async (values) => {
    await signIn({
      access_key_id: values.access_key_id.trim(),
      secret_access_key: values.secret_access_key.trim(),
    });
    render();
  };
  document.title = "Sign in · Hamster";
  show(
    app,
    h(
      "main.sign-in",
      h(".card", brand(), h("h1", "Sign in"), form(fields, h("button.primary", "Sign in"), submit)),
    ),
  );
  app.querySelector("input").focus();
}

function render() {
  document.querySelectorAll("dialog").forEach((dialog) => dialog.close());
  if (!session) return signInPage();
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
      h("strong", session.name),
      h("small", `${ROLES[session.level] ?? "Restricted key"} · v${session.version}`),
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
    uploads,
  );
  document.title = `${app.querySelector("h1").textContent} · Hamster`;
  app.querySelector("h1").focus();
}

async function start() {
  try {
    await resume();
  } catch (error) {
    const useAnotherKey = button("Use another key", () => signInPage());
    show(app, h("main.sign-in", h(".card", brand(), failure(error, start), useAnotherKey)));
    return;
  }
  render();
}

addEventListener("hashchange", render);
addEventListener("signout", (event) => {
  cancelUploads();
  document.querySelectorAll("dialog").forEach((dialog) => dialog.close());
  signInPage(event.detail);
});
applyTheme();
start();
