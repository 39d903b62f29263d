// The common calls of minio-js. Prints the name and the result of each, with a tab between them.
import { text } from "node:stream/consumers";
import { Client } from "minio";

const endpoint = new URL(process.env.SDK_ENDPOINT);
const bucket = "javascript";
const client = new Client({
  endPoint: endpoint.hostname,
  port: Number(endpoint.port),
  useSSL: false,
  accessKey: process.env.SDK_ACCESS_KEY,
  secretKey: process.env.SDK_SECRET_KEY,
  partSize: 5 << 20,
});

async function step(name, call) {
  const result = await call().then(JSON.stringify, (error) => `error ${error.code ?? error.message}`);
  console.log(`${name}\t${result}`);
}

const put = (key, data = "some text", headers = {}) => client.putObject(bucket, key, data, data.length, headers);
const status = async (url, options) => (await fetch(url, options)).status;
const summary = async (stream) => (await stream.toArray()).map((it) => [it.name ?? it.prefix, it.size, it.etag]);

async function stat(key) {
  const found = await client.statObject(bucket, key);
  return [found.size, found.etag, found.metaData, found.versionId];
}

async function post() {
  const policy = client.newPostPolicy();
  policy.setBucket(bucket);
  policy.setKey("form");
  policy.setExpires(new Date(Date.now() + 3600_000));
  const { postURL, formData } = await client.presignedPostPolicy(policy);
  const body = new FormData();
  for (const [name, value] of Object.entries(formData)) body.append(name, value);
  body.append("file", new Blob(["posted"]));
  return status(postURL, { method: "POST", body });
}

async function removeListed(options) {
  return client.removeObjects(bucket, await client.listObjects(bucket, "", true, options).toArray());
}

await step("missing bucket", () => client.bucketExists(bucket));
await step("make bucket", () => client.makeBucket(bucket));
await step("make bucket again", () => client.makeBucket(bucket));
await step("list buckets", async () => (await client.listBuckets()).map((it) => it.name));
await step("put", () => put("a+b", "some text", { "Content-Type": "text/plain", colour: "red" }));
await step("put with an ACL", () => put("folder/public", "some text", { "x-amz-acl": "public-read" }));
await step("anonymous get", () => status(`${endpoint}${bucket}/folder/public`));
await step("put with a leading slash", () => put("/folder/slash"));
await step("put in parts", () => put("large", Buffer.alloc(11 << 20)));
await step("stat", () => stat("a+b"));
await step("stat of a missing object", () => stat("missing"));
await step("get a range", async () => text(await client.getPartialObject(bucket, "folder/slash", 2, 5)));
await step("get a missing object", () => client.getObject(bucket, "missing"));
await step("set tags", () => client.setObjectTagging(bucket, "a+b", { team: "a" }));
await step("tags", () => client.getObjectTagging(bucket, "a+b"));
await step("copy", async () => (await client.copyObject(bucket, "copy", `/${bucket}/a+b`)).etag);
await step("presigned put", async () => status(await client.presignedPutObject(bucket, "url"), { method: "PUT", body: "sent" }));
await step("presigned get", async () => (await fetch(await client.presignedGetObject(bucket, "url"))).text());
await step("form", post);
await step("list", () => summary(client.listObjects(bucket)));
await step("list a folder", () => summary(client.listObjectsV2(bucket, "folder/", true)));
await step("list uploads", () => client.listIncompleteUploads(bucket, "", true).toArray());
await step("no policy", () => client.getBucketPolicy(bucket));
await step("remove with a bypass", () => client.removeObject(bucket, "url", { governanceBypass: true }));
await step("set versioning", () => client.setBucketVersioning(bucket, { Status: "Enabled" }));
await step("remove a full bucket", () => client.removeBucket(bucket));
await step("remove listed objects", () => removeListed());
await step("list nothing", () => summary(client.listObjects(bucket, "", true)));
await step("remove listed versions", () => removeListed({ IncludeVersion: true }));
await step("remove bucket", () => client.removeBucket(bucket));
