// Runs oidc-provider, a certified OpenID provider, for the tests of single sign-on. Its own login page takes any
// password.
//
//   node provider.js SETTINGS_JSON
//
// A POST of JSON to /tamper makes it falsify its later ID tokens, as an attacker between it and Hamster would.

import { createHmac, generateKeyPairSync, sign } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import { json } from "node:stream/consumers";
import Provider from "oidc-provider";

const settings = JSON.parse(process.argv[2]);
const newKey = () => generateKeyPairSync("rsa", { modulusLength: 2048 });
const own = newKey();
const foreign = newKey();

const provider = new Provider(settings.issuer, {
  clients: settings.clients,
  jwks: { keys: [{ ...own.privateKey.export({ format: "jwk" }), kid: "own" }] },
  pkce: { required: () => true },
  claims: {
    email: ["email", "email_verified"],
    profile: ["preferred_username"],
    groups: ["groups"],
  },
  conformIdTokenClaims: false,
  findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, ...settings.people[sub] }) }),
});

const encode = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");
const SIGNERS = {
  own: ["RS256", (text) => sign("sha256", Buffer.from(text), own.privateKey)],
  foreign: ["RS256", (text) => sign("sha256", Buffer.from(text), foreign.privateKey)],
  none: ["none", () => Buffer.alloc(0)],
  publicKeyAsSecret: [
    "HS256",
    (text) =>
      createHmac("sha256", own.publicKey.export({ type: "spki", format: "pem" }))
        .update(text)
        .digest(),
  ],
};

function falsify(token, { claims, signer = "own" }) {
  const [alg, signature] = SIGNERS[signer];
  const original = JSON.parse(Buffer.from(token.split(".")[1], "base64url"));
  const text = `${encode({ alg, kid: "own" })}.${encode({ ...original, ...claims })}`;
  return `${text}.${signature(text).toString("base64url")}`;
}

let tampering = {};
let lastToken;

provider.use(async (context, next) => {
  if (context.path === "/tamper") {
    tampering = await json(context.req);
    context.body = { lastToken };
    return;
  }
  await next();
  if (context.path !== "/token") return;
  if (tampering.replays) {
    context.status = 200;
    context.body = { id_token: lastToken };
  } else if (context.body.id_token && (tampering.claims || tampering.signer)) {
    context.body.id_token = falsify(context.body.id_token, tampering);
  }
  lastToken = context.body.id_token ?? lastToken;
});

const tls = { cert: readFileSync(settings.cert), key: readFileSync(settings.key) };
createServer(tls, provider.callback()).listen(new URL(settings.issuer).port, "127.0.0.1");
