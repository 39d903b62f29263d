// The website configuration of a bucket.

import { replaceSetting, s3, session, setting, xml } from "../lib/api.js";
import { counted } from "../lib/format.js";
import { edit, facts, field, h, input, name, notice, prose } from "../lib/ui.js";

/** Returns the address of the bucket's site at this node; null if it has no website port. */
function addressOf(bucket) {
  if (!session.website) return null;
  const { tls, domain, port } = session.website;
  const host = domain ? `${bucket}.${domain}` : bucket;
  return URL.parse(`${tls ? "https" : "http"}://${host}:${port}/`)?.href;
}

function redirectOf(configuration) {
  const target = configuration?.find("RedirectAllRequestsTo");
  if (!target) return "";
  return target.get("Protocol")
    ? `${target.get("Protocol")}://${target.get("HostName")}`
    : target.get("HostName");
}

/** Builds a configuration from the form, with the routing rules of the `current` one. */
function build({ index, error, redirect }, current) {
  const rules = current?.find("RoutingRules");
  if (!redirect) {
    return xml(
      "WebsiteConfiguration",
      xml("IndexDocument", xml("Suffix", index)),
      error !== "" && xml("ErrorDocument", xml("Key", error)),
      rules,
    );
  }

  if (rules) throw new Error("The website has routing rules. Turn it off first to remove them.");
  const [, protocol, host] = redirect.match(/^(?:(https?):\/\/)?(.*?)\/?$/);
  return xml(
    "WebsiteConfiguration",
    xml("RedirectAllRequestsTo", xml("HostName", host), protocol && xml("Protocol", protocol)),
  );
}

function describe(bucket, configuration, isPublic) {
  const address = addressOf(bucket);
  const index = configuration.get("IndexDocument", "Suffix");
  const error = configuration.get("ErrorDocument", "Key");
  const rules = configuration.find("RoutingRules")?.children;
  return [
    facts([
      address && ["Address", h("a", { href: address, rel: "noreferrer" }, address)],
      index ? ["Index document", name(index)] : ["Redirects to", name(redirectOf(configuration))],
      error && ["Error document", name(error)],
      rules && ["Routing", counted(rules.length, "rule")],
    ]),
    !address && notice("warn", prose("This node has no website port. Start it with `--website`.")),
    Boolean(index) &&
      isPublic === false &&
      notice("warn", "The bucket is private, so visitors see only objects with a public ACL."),
  ];
}

export async function website({ bucket, may, isPublic }, reload) {
  const request = { bucket, website: "" };
  const shown = await setting(request);
  const current = shown?.xml;

  const fields = () => [
    field(
      "Index document",
      input("index", { value: current?.get("IndexDocument", "Suffix") ?? "index.html" }),
    ),
    field("Error document", input("error", { value: current?.get("ErrorDocument", "Key") })),
    field(
      "Or redirect all requests to",
      input("redirect", { value: redirectOf(current), placeholder: "https://example.com" }),
    ),
    h("small", "This makes nothing public. The bucket's policy decides what visitors may read."),
  ];
  const save = (values) => replaceSetting(request, shown, build(values, current));
  const explain = () => h("p", "The website's settings and routing rules are deleted.");

  return h(
    ".stack",
    current ? describe(bucket, current, isPublic) : h("p.muted", "The bucket is not a website."),
    h(
      ".actions",
      may("PutBucketWebsite") &&
        edit(current ? "Edit website" : "Enable website", fields, save, reload),
      current &&
        may("DeleteBucketWebsite") &&
        edit("Turn off", explain, () => s3("DELETE", request), reload, {
          title: "Turn the website off?",
          danger: true,
        }),
    ),
  );
}
