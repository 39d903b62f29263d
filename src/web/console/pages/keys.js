// Creates, restricts, rotates and revokes access keys.

import { admin, allPages, mayOperate, requireUnchanged } from "../lib/api.js";
import { localTime, time, words } from "../lib/format.js";
import { bucketRights } from "../lib/rights.js";
import { credentialsDialog } from "../dialogs/snippets.js";
import {
  badge,
  button,
  checkbox,
  dialog,
  editor,
  empty,
  field,
  h,
  header,
  input,
  lazy,
  name,
  select,
  table,
  toast,
} from "../lib/ui.js";

const HOUR_MS = 3600000;
const GRACE_PERIODS = [
  [HOUR_MS, "For one hour"],
  [24 * HOUR_MS, "For one day"],
  [7 * 24 * HOUR_MS, "For seven days"],
  [0, "No: it stops immediately"],
];

const permissionFields = (key = { read: [], write: [] }) => [
  field(
    "Buckets that it may read",
    input("read", { value: key.read.join(", ") }),
    "Separated by commas; * stands for all.",
  ),
  field("Buckets that it may write", input("write", { value: key.write.join(", ") })),
  field(
    "Expires",
    input("expires", {
      type: "datetime-local",
      step: 1,
      value: key.expires && localTime(key.expires),
    }),
    "Empty for never.",
  ),
  checkbox(
    "admin",
    "Admin: can use every bucket. Without a policy, can also manage keys and the cluster",
    key.admin,
  ),
  checkbox(
    "read_only_admin",
    "Read-only admin: can view the cluster and the keys, but not change them",
    key.read_only_admin,
  ),
  h(
    "details",
    { open: Boolean(key.policy) },
    h("summary", "Policy"),
    field(
      "Policy in AWS's JSON",
      editor("policy", key.policy ?? ""),
      "A policy can extend or restrict the permissions above.",
    ),
  ),
];

const permissionsOf = (values) => ({
  read: words(values.read),
  write: words(values.write),
  is_admin: Boolean(values.admin),
  is_read_only_admin: Boolean(values.read_only_admin),
  policy: values.policy.trim() || null,
});
const expiryOf = (values) => (values.expires ? new Date(values.expires).getTime() : 0);

async function create(reload) {
  const submit = (values) =>
    admin("create-key", {
      name: values.name,
      permissions: permissionsOf(values),
      expires_ms: expiryOf(values),
    });
  const key = await dialog(
    "Create a key",
    [field("Name", input("name", { required: true, maxlength: 64 })), permissionFields()],
    { action: "Create", submit },
  );
  if (!key) return;

  reload();
  await credentialsDialog(key);
}

async function rotate(key, reload) {
  const grace = field(
    "Should the current secret keep working?",
    select("grace", GRACE_PERIODS),
    "Its shared links and sessions end with it.",
  );
  const content = key.oidc_issuer
    ? h("p", "All sessions of the role end immediately. Its users can sign in again.")
    : [
        h("p", "The key gets a new access key ID and a new secret, and keeps its permissions."),
        grace,
      ];

  const submit = (values) =>
    admin("rotate-access-key", { name: key.name, grace_ms: Number(values.grace ?? 0) });
  const rotated = await dialog(`Rotate ${key.name}?`, content, { action: "Rotate", submit });
  if (!rotated) return;

  // Show the new secret before reloading the list, which would end the session if it uses this key.
  if (rotated.secret_access_key) await credentialsDialog(rotated);
  for (const warning of rotated.warnings) toast(warning, "error");
  await reload();
}

const EDITED_FIELDS = ["read", "write", "admin", "read_only_admin", "policy", "expires"];

async function change(listed, reload) {
  const load = () => admin("show-key", { name: listed.name });
  const editedPart = (report) => EDITED_FIELDS.map((field) => report[field]);
  const key = await load();

  // Leave out an unchanged expiry, because the node would reject one that is in the past.
  const expiry = (values) =>
    key.expires && Math.abs(expiryOf(values) - new Date(key.expires)) < 1000
      ? null
      : expiryOf(values);
  const submit = async (values) => {
    requireUnchanged(editedPart(key), editedPart(await load()));
    return admin("update-key", {
      name: key.name,
      permissions: permissionsOf(values),
      expires_ms: expiry(values),
    });
  };

  const isSaved = await dialog(`Permissions of ${key.name}`, permissionFields(key), {
    action: "Save",
    submit,
  });

  if (!isSaved) return;
  toast("Saved");
  await reload();
}

async function revoke(key, reload) {
  const effect =
    "The key stops working immediately on every node, and so do its shared links, its sessions " +
    "and the service accounts that it has or created. This cannot be undone.";
  const submit = () => admin("revoke-key", { name: key.name, allows_iam_user: Boolean(key.iam) });
  const report = await dialog(`Revoke ${key.name}?`, h("p", effect), {
    action: "Revoke",
    danger: true,
    submit,
  });
  if (!report) return;

  const accounts = report.revoked_accounts.join(", ");
  toast(`${key.name} was revoked${accounts && `, with the service accounts ${accounts}`}`);
  for (const warning of report.warnings) toast(`Warning: ${warning}`, "error");
  await reload();
}

function iamIdentity(user) {
  const line = (pair) =>
    h("small.line", h("code", pair.access_key_id), !pair.active && " (inactive)");
  const accessKeys = user.access_keys.map(line);
  return ["IAM user", accessKeys.length > 0 ? accessKeys : h("small.line", "No access keys")];
}

function identity(key) {
  if (key.iam) return iamIdentity(key.iam);
  if (!key.oidc_issuer) {
    const earlier = (pair) => h("small.line", `${pair.access_key_id} until ${time(pair.expires)}`);
    return [h("code", key.access_key_id), key.previous.map(earlier)];
  }

  const conditions = [
    ...key.oidc_subjects.map((subject) => `sub=${subject}`),
    ...key.oidc_claims.map((claim) => `${claim.name}=${claim.pattern}`),
  ];
  return [`Role for ${key.oidc_issuer}`, h("small.line", name(conditions.join(", ")))];
}

/** The bucket of a permission, which may have a prefix. */
const bucketOf = (entry) => entry.split("/")[0];

function row(key, buckets, reload) {
  const marked = (entry) => (buckets.get(bucketOf(entry))?.isPublic ? `${entry} (public)` : entry);
  const permissions = [
    key.admin && badge("admin", "accent"),
    key.read_only_admin && badge("read-only admin", "accent"),
    key.read.length > 0 && badge(`read ${key.read.map(marked).join(", ")}`),
    key.write.length > 0 && badge(`write ${key.write.map(marked).join(", ")}`),
    key.policy && badge(key.iam ? `policies ${key.iam.policies.join(", ")}` : "policy"),
  ].filter(Boolean);
  const action = (text, run, kind = "small") =>
    button(text, () => run(key, reload), kind, { "aria-label": `${text} ${key.name}` });

  return [
    [h("strong", key.name), " ", key.state !== "active" && badge(key.state, "error")],
    identity(key),
    permissions.length > 0 ? h(".actions", permissions) : h("small", "None of its own"),
    key.last_used ? time(key.last_used) : h("small", "Not recorded"),
    key.expires ? time(key.expires) : "never",
    mayOperate() &&
      h(
        ".actions",
        // The IAM API manages the policies and the access keys of its users.
        !key.iam && [action("Edit", change), action("Rotate", rotate)],
        action("Revoke", revoke, "small.danger"),
      ),
  ];
}

export function keysPage() {
  let reload;
  const list = lazy(async (again) => {
    reload = again;
    const keys = await allPages("list-keys", "keys", (last) => ({ name: last?.name }));
    if (keys.length === 0)
      return empty(
        "No access keys yet",
        "Give each application a key of its own, instead of the root credentials.",
      );

    const buckets = await bucketRights(keys.flatMap((key) => [...key.read, ...key.write]).map(bucketOf));
    return table(
      ["Name", "Access key ID|wide", "Permissions", "Last used", "Expires|wide", "|number"],
      keys.map((key) => row(key, buckets, reload)),
    );
  });

  return [
    header("Keys", mayOperate() && button("Create key", () => create(reload), "primary")),
    h(".card", list),
  ];
}
