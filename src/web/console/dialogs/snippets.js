// Shows new credentials, with the settings that common clients need to use them.

import { s3Endpoint, session } from "../lib/api.js";
import { button, copyText, copyable, dialog, field, h, input, notice, select } from "../lib/ui.js";

/** The snippet of each client. Ids, secrets, names and regions have nothing that needs quoting. */
const CLIENTS = {
  "aws CLI": ({ name, id, secret, endpoint, region }) => [
    `aws configure set --profile ${name} aws_access_key_id ${id}`,
    `aws configure set --profile ${name} aws_secret_access_key ${secret}`,
    `aws configure set --profile ${name} region ${region}`,
    `aws configure set --profile ${name} endpoint_url ${endpoint}`,
    `aws --profile ${name} s3 ls`,
  ],
  rclone: ({ name, id, secret, endpoint, region }) => [
    `rclone config create ${name} s3 provider=Other \\`,
    `  endpoint=${endpoint} region=${region} \\`,
    "  list_url_encode=true use_already_exists=true \\",
    `  access_key_id=${id} \\`,
    `  secret_access_key=${secret}`,
    `rclone lsd ${name}:`,
  ],
  boto3: ({ id, secret, endpoint, region }) => [
    "import boto3",
    "",
    "s3 = boto3.client(",
    '    "s3",',
    `    endpoint_url="${endpoint}",`,
    `    region_name="${region}",`,
    `    aws_access_key_id="${id}",`,
    `    aws_secret_access_key="${secret}",`,
    ")",
    'print(s3.list_buckets()["Buckets"])',
  ],
};

/** Shows the secret of a key that was just created or rotated. */
export function credentialsDialog(key) {
  const endpoint = input("endpoint", { type: "url", value: s3Endpoint() });
  const client = select(
    "client",
    Object.keys(CLIENTS).map((name) => [name, name]),
  );
  const snippet = h("pre", { tabindex: 0, role: "region", "aria-label": "Snippet" });

  const update = () => {
    const settings = {
      name: `hamster-${key.name.replace(/[^\w-]/g, "-")}`,
      id: key.access_key_id,
      secret: key.secret_access_key,
      endpoint: URL.parse(endpoint.value)?.origin ?? s3Endpoint(),
      region: session.region,
    };
    snippet.textContent = CLIENTS[client.value](settings).join("\n");
  };
  endpoint.oninput = update;
  client.onchange = update;
  update();

  const copy = () => copyText(snippet.textContent, () => getSelection().selectAllChildren(snippet));
  return dialog(
    `The key ${key.name} is ready`,
    [
      copyable("Access key ID", key.access_key_id),
      copyable("Secret key", key.secret_access_key),
      notice("warn", "Copy the secret now. It cannot be shown again."),
      h(".pair", field("S3 endpoint", endpoint), field("Client", client)),
      snippet,
      h(".actions", button("Copy the snippet", copy, "small")),
    ],
    { isLasting: true },
  );
}
