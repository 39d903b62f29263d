// Creates, restricts and revokes access keys.

import { admin, allPages, mayOperate } from "./api.js";
import { words } from "./bucket.js";
import { localTime, time } from "./format.js";
import {
  badge,
  button,
  checkbox,
  copyable,
  dialog,
  editor,
  empty,
  field,
  h,
  header,
  input,
  lazy,
  notice,
  table,
  toast,
} from "./ui.js";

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
  await dialog(`The key ${key.name} is ready`, [
    copyable("Access key ID", key.access_key_id),
    copyable("Secret key", key.secret_access_key),
    notice("warn", "Copy the secret now. It cannot be shown again."),
  ]);
}

async function change(key, reload) {
  // An expiry in the past cannot be sent again.
  const expiry = (values) =>
    key.expires && Math.abs(expiryOf(values) - new Date(key.expires)) < 1000
      ? null
      : expiryOf(values);
  const submit = (values) =>
    admin("update-key", {
      name: key.name,
      permissions: permissionsOf(values),
      expires_ms: expiry(values),
    });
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
    "The key stops working immediately on every node, and so do its shared links and sessions. This cannot be undone.";
  const submit = () => admin("revoke-key", { name: key.name });
  const isRevoked = await dialog(`Revoke ${key.name}?`, h("p", effect), {
    action: "Revoke",
    danger: true,
    submit,
  });
  if (!isRevoked) return;
  toast(`${key.name} was revoked`);
  await reload();
}

function row(key, reload) {
  const permissions = [
    key.admin && badge("admin", "accent"),
    key.read_only_admin && badge("read-only admin", "accent"),
    key.read.length > 0 && badge(`read ${key.read.join(", ")}`),
    key.write.length > 0 && badge(`write ${key.write.join(", ")}`),
    key.policy && badge("policy"),
  ].filter(Boolean);
  return [
    [h("strong", key.name), " ", key.state !== "active" && badge(key.state, "error")],
    key.access_key_id ? h("code", key.access_key_id) : `Role for ${key.oidc_issuer}`,
    permissions.length > 0 ? h(".actions", permissions) : h("small", "None of its own"),
    key.expires ? time(key.expires) : "never",
    mayOperate() &&
      h(
        ".actions",
        button("Edit", () => change(key, reload), "small", { "aria-label": `Edit ${key.name}` }),
        button("Revoke", () => revoke(key, reload), "small.danger", {
          "aria-label": `Revoke ${key.name}`,
        }),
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
        "Give each application a key of its own, instead of the root credential.",
      );
    return table(
      ["Name", "Access key ID|wide", "Permissions", "Expires|wide", "|number"],
      keys.map((key) => row(key, reload)),
    );
  });
  return [
    header("Keys", mayOperate() && button("Create key", () => create(reload), "primary")),
    h(".card", list),
  ];
}
