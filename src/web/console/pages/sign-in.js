// The pages before a session: signing in with an access key, or through an OpenID provider.

import { chooseRole, finishSso, signIn, ssoOffer, startSso } from "../lib/api.js";
import { button, field, form, h, input, notice, prose, show } from "../lib/ui.js";

export const brand = () => h(".brand", h("img", { src: "assets/logo.svg", alt: "" }), "Hamster");

function showCard(app, title, ...content) {
  document.title = `${title} · Hamster`;
  show(app, h("main.sign-in", h(".card", brand(), h("h1", title), content)));
}

/**
 * Sends the browser to the provider. This tab stores the flow's token and the page to return to.
 */
async function leaveForProvider() {
  const { url, flow } = await startSso();
  sessionStorage.setItem("sso", JSON.stringify({ flow, page: location.hash }));
  location.assign(url);
}

function ssoButton({ issuer, console_url: consoleUrl }) {
  if (!issuer) return null;
  const text = `Sign in with ${new URL(issuer).hostname}`;
  // The sign-in must begin at `consoleUrl`, because the provider returns there, and a tab's storage
  // belongs to one origin.
  const control =
    new URL(consoleUrl).origin === location.origin
      ? button(text, leaveForProvider, "primary")
      : h("a.button", { href: consoleUrl + location.hash }, `Single sign-on is at ${consoleUrl}`);
  return [control, h("small", "or with an access key")];
}

/** Shows the sign-in page, with the reason why it appears. Calls `onDone` when there is a session. */
export function signInPage(app, onDone, reason) {
  const fields = [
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
    onDone();
  };

  const sso = h(".sso");
  ssoOffer().then(
    (offer) => show(sso, ssoButton(offer)),
    (error) => show(sso, notice("error", error.message)),
  );

  const keyForm = form(fields, h("button.primary", "Sign in"), submit);
  showCard(app, "Sign in", reason && notice("warn", prose(reason)), sso, keyForm);
  app.querySelector("input").focus();
}

function rolePage(app, onDone, { roles, choice }) {
  const choose = (role) =>
    chooseRole({ choice, role }).then(onDone, (error) => signInPage(app, onDone, error.message));
  showCard(
    app,
    "Choose a role",
    h("p.muted", "You have several roles. To use another later, sign in again."),
    roles.map((role) => button(role, () => choose(role))),
  );
  app.querySelector("button").focus();
}

/**
 * Finishes a sign-in if the provider has just sent the browser back, and returns whether it has. A
 * response that this tab did not request is ignored, so a link cannot sign anybody in or show an
 * attacker's text.
 */
export async function returnFromProvider(app, onDone) {
  const response = new URLSearchParams(location.search);
  if (!response.has("state") && !response.has("error")) return false;

  const begun = JSON.parse(sessionStorage.getItem("sso"));
  sessionStorage.removeItem("sso");
  history.replaceState(null, "", location.pathname + (begun?.page ?? ""));
  if (!begun) return false;

  try {
    if (response.has("error"))
      throw new Error(`The provider refused the sign-in (${response.get("error").slice(0, 40)}).`);
    const { state, code, iss } = Object.fromEntries(response);
    const offer = await finishSso({ flow: begun.flow, state, code, iss });
    if (offer) rolePage(app, onDone, offer);
    else onDone();
  } catch (error) {
    signInPage(app, onDone, error.message);
  }
  return true;
}
