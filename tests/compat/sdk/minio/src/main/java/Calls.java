import io.minio.*;
import io.minio.errors.ErrorResponseException;
import io.minio.messages.*;
import java.io.ByteArrayInputStream;
import java.net.URI;
import java.util.*;
import java.util.concurrent.Callable;

/** The common calls of minio-java. Prints the name and the result of each, with a tab between them. */
public class Calls {
  static final String ENDPOINT = System.getenv("SDK_ENDPOINT");
  static final String BUCKET = "java";
  static final byte[] TEXT = "some text".getBytes();
  static final MinioClient client =
      MinioClient.builder()
          .endpoint(ENDPOINT)
          .credentials(System.getenv("SDK_ACCESS_KEY"), System.getenv("SDK_SECRET_KEY"))
          .build();

  interface Action {
    void run() throws Exception;
  }

  static void step(String name, Callable<Object> call) throws Exception {
    Object result;
    try {
      result = call.call();
    } catch (ErrorResponseException error) {
      result = "error " + error.errorResponse().code();
    }
    System.out.println(name + "\t" + result);
  }

  static void act(String name, Action action) throws Exception {
    step(name, () -> {
      action.run();
      return "done";
    });
  }

  static String put(String key, byte[] data, Map<String, String> headers) throws Exception {
    var stream = new ByteArrayInputStream(data);
    var args = PutObjectArgs.builder().bucket(BUCKET).object(key).headers(headers).stream(stream, null, 5L << 20);
    return client.putObject(args.build()).etag();
  }

  static Object stat(String key) throws Exception {
    var found = client.statObject(StatObjectArgs.builder().bucket(BUCKET).object(key).build());
    return Arrays.asList(found.size(), found.etag(), found.contentType(), found.userMetadata(), found.versionId());
  }

  static String get(String key) throws Exception {
    var args = GetObjectArgs.builder().bucket(BUCKET).object(key).offset(2L).length(5L);
    return new String(client.getObject(args.build()).readAllBytes());
  }

  static String copy(String key) throws Exception {
    var source = SourceObject.builder().bucket(BUCKET).object(key).build();
    return client.copyObject(CopyObjectArgs.builder().bucket(BUCKET).object("copy").source(source).build()).etag();
  }

  static String compose(String... keys) throws Exception {
    var sources = Arrays.stream(keys).map(key -> SourceObject.builder().bucket(BUCKET).object(key).build());
    // minio-java changes the list.
    var list = new ArrayList<>(sources.toList());
    var args = ComposeObjectArgs.builder().bucket(BUCKET).object("composed").sources(list);
    return client.composeObject(args.build()).etag();
  }

  static String presignedGet(String key) throws Exception {
    var args = GetPresignedObjectUrlArgs.builder().method(Http.Method.GET).bucket(BUCKET).object(key);
    return new String(URI.create(client.getPresignedObjectUrl(args.build())).toURL().openStream().readAllBytes());
  }

  static Object list(ListObjectsArgs.Builder args) throws Exception {
    var entries = new ArrayList<Object>();
    for (var result : client.listObjects(args.bucket(BUCKET).build())) {
      entries.add(Arrays.asList(result.get().objectName(), result.get().size(), result.get().etag()));
    }
    return entries;
  }

  static Object removeAll() throws Exception {
    var objects = new ArrayList<DeleteRequest.Object>();
    for (var result : client.listObjects(ListObjectsArgs.builder().bucket(BUCKET).recursive(true).build())) {
      objects.add(new DeleteRequest.Object(result.get().objectName()));
    }
    var errors = new ArrayList<String>();
    var args = RemoveObjectsArgs.builder().bucket(BUCKET).objects(objects).bypassGovernanceMode(true);
    for (var result : client.removeObjects(args.build())) {
      errors.add(result.get().code());
    }
    return errors;
  }

  public static void main(String[] arguments) throws Exception {
    var make = MakeBucketArgs.builder().bucket(BUCKET).build();
    var remove = RemoveBucketArgs.builder().bucket(BUCKET).build();
    var headers = Map.of("Content-Type", "text/plain", "x-amz-meta-colour", "red", "x-amz-tagging", "team=a");
    step("missing bucket", () -> client.bucketExists(BucketExistsArgs.builder().bucket(BUCKET).build()));
    act("make bucket", () -> client.makeBucket(make));
    act("make bucket again", () -> client.makeBucket(make));
    step("list buckets", () -> client.listBuckets().stream().map(bucket -> bucket.name()).toList());
    step("put", () -> put("a b+c", TEXT, headers));
    step("put with an ACL", () -> put("folder/public", TEXT, Map.of("x-amz-acl", "public-read")));
    step("put with a leading slash", () -> put("/folder/slash", TEXT, Map.of()));
    step("put in parts", () -> put("large", new byte[11 << 20], Map.of()));
    step("stat", () -> stat("a b+c"));
    step("stat of a missing object", () -> stat("missing"));
    step("get a range", () -> get("folder/slash"));
    step("get a missing object", () -> get("missing"));
    step("tags", () -> client.getObjectTags(GetObjectTagsArgs.builder().bucket(BUCKET).object("a b+c").build()).get());
    step("copy", () -> copy("a b+c"));
    step("compose", () -> compose("large", "copy"));
    step("presigned get", () -> presignedGet("a b+c"));
    step("list", () -> list(ListObjectsArgs.builder()));
    step("list a folder", () -> list(ListObjectsArgs.builder().prefix("folder/").recursive(true)));
    step("list versions", () -> list(ListObjectsArgs.builder().prefix("copy").includeVersions(true)));
    step("no policy", () -> client.getBucketPolicy(GetBucketPolicyArgs.builder().bucket(BUCKET).build()));
    act("remove", () -> client.removeObject(RemoveObjectArgs.builder().bucket(BUCKET).object("copy").build()));
    act("remove a full bucket", () -> client.removeBucket(remove));
    step("remove all", Calls::removeAll);
    act("remove bucket", () -> client.removeBucket(remove));
    // The HTTP client's threads would keep the program alive for a minute.
    System.exit(0);
  }
}
