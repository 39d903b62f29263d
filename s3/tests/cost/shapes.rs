//! The places of a request that take hostile text, and the cases that are built from them.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest, Md5};
use s3::http::uri::{self, EncodeSet};

use crate::policies::{BUCKET_POLICY_BYTES, Holder, Policy, SESSION_POLICY_BYTES};
use crate::request::{Request, Signing};
use crate::text::{Random, fill, to_bytes};

/// The sizes of hostile text in a head. The largest leaves room for a session token and a
/// signature.
const HEAD_BYTES: [usize; 4] = [2000, 8000, 56_000, 56_000];
/// The size of hostile text in a form or an STS request.
const FIELDS_BYTES: usize = 30_000;

const URI: &[&str] = &[
    "a",
    "%",
    "%41",
    "%2F",
    "+",
    "/",
    "=",
    "&",
    "%C3%BC",
    "x-amz-meta-a",
    "../",
];
const VALUE: &[&str] = &[
    "a", "A", "1", ",", ";", " ", "\"", "=", "ÿ", "&", "<", "/", "-", "%41",
];
const WORDS: &[&str] = &[
    "=?",
    "=?a",
    "=?a?b?c",
    "=?utf-8?q?a",
    "=?utf-8?b?QQ==?=",
    "?=",
    "?",
    " ",
];
const ETAGS: &[&str] = &[
    ",",
    "a,",
    "\"",
    "W/",
    "\"0123456789abcdef0123456789abcdef\",",
    "*,",
];
const XML: &[&str] = &[
    "<a/>",
    "<a b=''/>",
    "&amp;",
    "&#65;",
    "<!---->",
    "<![CDATA[]]>",
    "<?a?>",
    " ",
    "\r",
    "A",
];

/// Headers that some operation parses, each with the condition key that reads it.
const HEADERS: &[(&str, &str)] = &[
    ("referer", "aws:Referer"),
    ("user-agent", "aws:UserAgent"),
    ("x-amz-grant-read", "s3:x-amz-grant-read"),
    ("x-amz-storage-class", "s3:x-amz-storage-class"),
    ("x-amz-copy-source", "s3:x-amz-copy-source"),
    ("x-amz-object-lock-mode", "s3:object-lock-mode"),
    (
        "x-amz-object-lock-retain-until-date",
        "s3:object-lock-retain-until-date",
    ),
    ("x-forwarded-proto", "aws:SecureTransport"),
    ("x-forwarded-for", "aws:SourceIp"),
    ("content-encoding", "aws:UserAgent"),
    ("range", "aws:UserAgent"),
    ("x-amz-checksum-crc32", "aws:UserAgent"),
    ("x-amz-object-attributes", "aws:UserAgent"),
];

/// Builds the request of a case, and names the condition key that reads its hostile text.
type Shape = fn(&mut Draft<'_>) -> Request;

/// All shapes. A seed selects one by its remainder.
pub const SHAPES: &[(&str, Shape)] = &[
    ("query parameters", query_parameters),
    ("one query value", query_value),
    ("path", path),
    ("one header", one_header),
    ("one header in many lines", header_lines),
    ("many headers", many_headers),
    ("signed header names", signed_names),
    ("tags", tags),
    ("valid tags", valid_tags),
    ("encoded words", encoded_words),
    ("ETag list", etag_list),
    ("CORS", cors),
    ("XML setting", xml_setting),
    ("S3 Control", control),
    ("DeleteObjects", delete_objects),
    ("CompleteMultipartUpload", completion),
    ("policy document", policy_document),
    ("STS", sts),
    ("IAM", iam),
    ("form", form),
    ("form with variables", form_variables),
    ("form with a policy", form_policy),
];

/// One request, with the settings that it meets.
pub struct Case {
    pub request: Request,
    pub signing: Signing,
    pub bucket_policy: String,
    /// If set, a session with this policy signs the request. Otherwise the root credential does.
    pub session_policy: Option<String>,
    pub cors: Option<String>,
    /// The number of objects in a DeleteObjects.
    pub listed_objects: usize,
    /// The size of the policy that the request stores. When the request is repeated, it consults
    /// that policy instead of `bucket_policy`.
    new_policy_bytes: usize,
    /// Whether a policy has patterns that need backtracking.
    pub has_wildcards: bool,
    summary: String,
}

/// The inputs of a shape, and its outputs other than the request.
pub struct Draft<'a> {
    random: Random,
    upload_id: &'a str,
    head_bytes: usize,
    condition_key: &'static str,
    /// The policy of the bucket, if the shape needs a certain one.
    bucket_policy: Option<Policy>,
    cors: Option<String>,
    listed_objects: usize,
    new_policy_bytes: usize,
    has_wildcards: bool,
}

impl Case {
    /// Generates the case of a seed. `upload_id` is that of `bucket/upload`.
    pub fn generate(seed: u64, upload_id: &str) -> Case {
        let (name, shape) = SHAPES[(seed % SHAPES.len() as u64) as usize];
        let mut random = Random::new(seed);
        let mut draft = Draft {
            head_bytes: random.pick(&HEAD_BYTES),
            random,
            upload_id,
            condition_key: "aws:UserAgent",
            bucket_policy: None,
            cors: None,
            listed_objects: 0,
            new_policy_bytes: 0,
            has_wildcards: false,
        };
        let address = std::net::Ipv4Addr::from(0x0a00_0000 | (seed as u32 & 0x00ff_ffff));
        let request = shape(&mut draft).header("x-forwarded-for", address.to_string());
        let Draft {
            mut random,
            condition_key,
            cors,
            listed_objects,
            new_policy_bytes,
            ..
        } = draft;
        let signing = match random.below(8) {
            0 => random.pick(&[Signing::Garbage, Signing::Forged, Signing::ForgedVersion2]),
            1 => Signing::Presigned,
            2..=4 => Signing::Anonymous,
            _ => Signing::Header,
        };
        let bucket_policy = if let Some(policy) = draft.bucket_policy {
            policy
        } else if random.one_in(3) {
            Holder::Bucket.plain()
        } else {
            Holder::Bucket.hostile(&mut random, condition_key, BUCKET_POLICY_BYTES)
        };
        let mut has_wildcards = draft.has_wildcards || bucket_policy.has_wildcards;
        let mut summary = format!(
            "{name}, {signing:?}; bucket policy: {}",
            bucket_policy.summary
        );
        let mut session_policy = None;
        if signing == Signing::Header && !random.one_in(3) {
            let policy = Holder::Session.hostile(&mut random, condition_key, SESSION_POLICY_BYTES);
            has_wildcards |= policy.has_wildcards;
            summary += &format!("; session policy: {}", policy.summary);
            session_policy = Some(policy.text);
        }
        let bucket_policy = bucket_policy.text;
        Case {
            request,
            signing,
            bucket_policy,
            session_policy,
            cors,
            listed_objects,
            new_policy_bytes,
            has_wildcards,
            summary,
        }
    }

    /// The size of the stored settings that the request consults. A session's policy is in the
    /// request itself.
    pub fn settings_bytes(&self) -> usize {
        let policy_bytes = self.bucket_policy.len().max(self.new_policy_bytes);
        policy_bytes + self.cors.as_ref().map_or(0, String::len)
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Request {
            method,
            path,
            query,
            headers,
            body,
            chunk_bytes,
            ..
        } = &self.request;
        write!(f, "{}; {method} {path:.30}?{query:.40}", self.summary)?;
        if let Some((name, value)) = headers
            .iter()
            .max_by_key(|(name, value)| name.len() + value.len())
        {
            write!(
                f,
                ", {} headers such as {name:.40}: {value:.40}",
                headers.len()
            )?;
        }
        if !body.is_empty() {
            write!(
                f,
                ", body {:?} of {} bytes in chunks of {chunk_bytes:?}",
                format!("{body:.70}"),
                body.len()
            )?;
        }
        Ok(())
    }
}

impl Draft<'_> {
    fn text(&mut self, pieces: &[&str]) -> String {
        self.random.repeated(pieces, self.head_bytes)
    }

    /// Picks a request that reads or writes an object. None deletes `bucket/key`.
    fn object_request(&mut self) -> Request {
        match self.random.below(6) {
            0 => Request::new("GET", "/bucket/key"),
            1 => Request::new("POST", "/bucket/other?uploads"),
            2 => Request::new("PUT", "/bucket/copy").header("x-amz-copy-source", "bucket/key"),
            _ => Request::new("PUT", "/bucket/key").body("content"),
        }
    }

    /// Adds a body, which may arrive in tiny pieces.
    fn with_body(&mut self, request: Request, body: String) -> Request {
        let chunk_bytes = self.random.pick(&[None, None, Some(3), Some(16)]);
        let request = request.header("content-md5", STANDARD.encode(Md5::digest(to_bytes(&body))));
        Request {
            chunk_bytes,
            ..request.body(body)
        }
    }

    /// Builds the upload of a form. `file_head` follows the name in the head of the file's part.
    fn form(&mut self, fields: &[(&str, &str)], file_head: &str, file: &str) -> Request {
        let mut body = String::new();
        for (name, value) in fields {
            body += &format!(
                "--b\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n"
            );
        }
        body += &format!(
            "--b\r\nContent-Disposition: form-data; name=\"file\"{file_head}\r\n\r\n{file}\r\n--b--\r\n"
        );
        let request = Request::new("POST", "/bucket")
            .header("content-type", "multipart/form-data; boundary=b");
        self.with_body(request, body)
    }
}

fn query_parameters(draft: &mut Draft<'_>) -> Request {
    draft.condition_key = "s3:prefix";
    let method = draft.random.pick(&["GET", "GET", "PUT", "POST", "PATCH"]);
    let path = draft.random.pick(&["/bucket", "/bucket/key", "/missing"]);
    let query = draft
        .random
        .items(URI, draft.head_bytes, usize::MAX)
        .join("&");
    Request::new(method, &format!("{path}?{query}"))
}

fn query_value(draft: &mut Draft<'_>) -> Request {
    let (target, key) = draft.random.pick(&[
        ("/bucket?prefix", "s3:prefix"),
        ("/bucket?versions&delimiter", "s3:delimiter"),
        ("/bucket?uploads&max-keys", "s3:max-keys"),
        ("/bucket?list-type=2&continuation-token", "s3:prefix"),
        ("/bucket?list-type=2&metadata=true&prefix", "s3:prefix"),
        ("/bucket/key?versionId", "s3:VersionId"),
        ("/bucket/key?response-content-type", "s3:VersionId"),
    ]);
    draft.condition_key = key;
    Request::new(
        "GET",
        &format!(
            "{target}={}",
            draft.text(&["a", "A", "1", "%41", "+", "%22"])
        ),
    )
}

fn path(draft: &mut Draft<'_>) -> Request {
    let bytes = draft.random.pick(&[1000, 1000, draft.head_bytes]);
    let key = draft
        .random
        .repeated(&["a", "a", "%61", "/", "a/../", "&"], bytes);
    Request::new(
        draft.random.pick(&["GET", "PUT", "DELETE"]),
        &format!("/bucket/a{key}"),
    )
}

fn one_header(draft: &mut Draft<'_>) -> Request {
    let (name, key) = draft.random.pick(HEADERS);
    draft.condition_key = key;
    let value = draft.text(VALUE);
    let mut request = draft.object_request();
    request.headers.insert(0, (name.to_owned(), value));
    request
}

fn header_lines(draft: &mut Draft<'_>) -> Request {
    let (name, key) = draft.random.pick(HEADERS);
    draft.condition_key = key;
    let lines = draft.random.items(VALUE, draft.head_bytes, 90);
    lines.iter().fold(draft.object_request(), |request, line| {
        request.header(name, line)
    })
}

fn many_headers(draft: &mut Draft<'_>) -> Request {
    let prefix = draft.random.pick(&["x-amz-meta-", "x-amz-", "x-"]);
    // Each name is sent twice if the request is signed.
    let names = draft.random.items(&["a", "-"], draft.head_bytes / 2, 90);
    names.iter().fold(draft.object_request(), |request, name| {
        request.header(&format!("{prefix}{name}"), "1")
    })
}

fn signed_names(draft: &mut Draft<'_>) -> Request {
    let signed_names = draft
        .random
        .items(&["a", "-"], draft.head_bytes, usize::MAX);
    Request {
        signed_names,
        ..draft.object_request()
    }
}

fn tags(draft: &mut Draft<'_>) -> Request {
    draft.condition_key = draft
        .random
        .pick(&["s3:RequestObjectTag/a", "s3:RequestObjectTagKeys"]);
    let tags = draft
        .random
        .items(&["a", "k", "%41", "+"], draft.head_bytes, usize::MAX)
        .join("&");
    draft.object_request().header("x-amz-tagging", tags)
}

fn valid_tags(draft: &mut Draft<'_>) -> Request {
    draft.condition_key = draft
        .random
        .pick(&["s3:RequestObjectTag/a", "s3:RequestObjectTagKeys"]);
    let letter = draft.random.pick(&["a", "%41", "%F0%90%90%80"]);
    let tags: Vec<String> = (0..10)
        .map(|number| format!("{}{number}={}", letter.repeat(127), letter.repeat(256)))
        .collect();
    draft
        .object_request()
        .header("x-amz-tagging", tags.join("&"))
}

fn encoded_words(draft: &mut Draft<'_>) -> Request {
    let value = draft.text(WORDS);
    Request::new("PUT", "/bucket/key").header("x-amz-meta-a", value)
}

fn etag_list(draft: &mut Draft<'_>) -> Request {
    let (name, key) = draft.random.pick(&[
        ("if-match", "s3:if-match"),
        ("if-none-match", "s3:if-none-match"),
        ("x-amz-copy-source-if-none-match", "s3:if-match"),
    ]);
    draft.condition_key = key;
    let count = draft.random.pick(&[1, 1, 90]);
    let line = draft.random.repeated(
        ETAGS,
        draft.head_bytes / count - name.len().min(draft.head_bytes / count),
    );
    (0..count).fold(draft.object_request(), |request, _| {
        request.header(name, &line)
    })
}

fn cors(draft: &mut Draft<'_>) -> Request {
    let element = draft.random.pick(&[
        "AllowedHeader",
        "AllowedHeader",
        "AllowedOrigin",
        "ExposeHeader",
    ]);
    let patterns = draft.random.items(&["a", "b"], 30_000, 900);
    let elements: String = patterns
        .iter()
        .map(|pattern| format!("<{element}>{pattern}</{element}>"))
        .collect();
    draft.cors = Some(format!(
        "<CORSConfiguration><CORSRule>{elements}<AllowedOrigin>*</AllowedOrigin><AllowedHeader>*</AllowedHeader>\
         <AllowedMethod>GET</AllowedMethod></CORSRule></CORSConfiguration>"
    ));
    let names = draft
        .random
        .items(&["a", "b"], draft.head_bytes / 2, usize::MAX)
        .join(",");
    Request::new(
        draft.random.pick(&["OPTIONS", "OPTIONS", "GET"]),
        "/bucket/key",
    )
    .header("origin", fill("a", draft.head_bytes / 2))
    .header("access-control-request-method", "GET")
    .header("access-control-request-headers", names)
}

fn xml_setting(draft: &mut Draft<'_>) -> Request {
    let (target, root, child) = draft.random.pick(&[
        ("/scratch?lifecycle", "LifecycleConfiguration", "<Rule/>"),
        ("/scratch?cors", "CORSConfiguration", "<CORSRule/>"),
        (
            "/scratch?website",
            "WebsiteConfiguration",
            "<RoutingRules/>",
        ),
        (
            "/scratch?notification",
            "NotificationConfiguration",
            "<QueueConfiguration/>",
        ),
        (
            "/scratch?replication",
            "ReplicationConfiguration",
            "<Rule/>",
        ),
        ("/scratch?tagging", "Tagging", "<TagSet/>"),
        (
            "/scratch?accelerate",
            "AccelerateConfiguration",
            "<Status/>",
        ),
        (
            "/scratch?logging",
            "BucketLoggingStatus",
            "<LoggingEnabled/>",
        ),
        ("/scratch?acl", "AccessControlPolicy", "<Owner/>"),
        (
            "/scratch?versioning",
            "VersioningConfiguration",
            "<Status/>",
        ),
        ("/scratch?object-lock", "ObjectLockConfiguration", "<Rule/>"),
        (
            "/scratch?publicAccessBlock",
            "PublicAccessBlockConfiguration",
            "<BlockPublicAcls/>",
        ),
        (
            "/scratch?encryption",
            "ServerSideEncryptionConfiguration",
            "<Rule/>",
        ),
    ]);
    let content = match draft.random.below(4) {
        0 => draft.random.nested(&[("<a>", "</a>")], "", 60_000),
        1 => fill(child, 60_000),
        2 if root == "Tagging" => format!(
            "<TagSet>{}</TagSet>",
            fill("<Tag><Key/><Value/></Tag>", 60_000)
        ),
        _ => draft.random.repeated(XML, 60_000),
    };
    draft.with_body(
        Request::new("PUT", target),
        format!("<{root}>{content}</{root}>"),
    )
}

fn control(draft: &mut Draft<'_>) -> Request {
    const PATH: &str = "/v20180820/tags/arn%3Aaws%3As3%3A%3A%3Ascratch";

    let request = if draft.random.one_in(2) {
        let key = fill("%41", draft.head_bytes / 64);
        let query = format!("tagKeys={key}&").repeat(50);
        Request::new("DELETE", &format!("{PATH}?{query}tagKeys=a"))
    } else {
        let tags = fill("<Tag><Key/><Value/></Tag>", 60_000);
        let document = format!("<TagResourceRequest><Tags>{tags}</Tags></TagResourceRequest>");
        draft.with_body(Request::new("POST", PATH), document)
    };
    request.header("x-amz-account-id", s3::iam::ACCOUNT_ID)
}

fn delete_objects(draft: &mut Draft<'_>) -> Request {
    if draft.random.one_in(2) {
        return delete_short_keys(draft);
    }
    let (element, key) = draft
        .random
        .pick(&[("VersionId", "s3:VersionId"), ("ETag", "s3:if-match")]);
    draft.condition_key = key;
    draft.listed_objects = draft.random.pick(&[1, 1, 20]);
    let value = draft.random.repeated(
        &["A", "1", "&amp;", "\""],
        draft.head_bytes / draft.listed_objects,
    );
    let object = format!(
        "<Object><Key>{}</Key><{element}>{value}</{element}></Object>",
        "a".repeat(1000)
    );
    let body = format!("<Delete>{}</Delete>", object.repeat(draft.listed_objects));
    draft.with_body(Request::new("POST", "/bucket?delete"), body)
}

/// The hostile text is in the head, so it is sent once however many objects are authorised with it.
fn delete_short_keys(draft: &mut Draft<'_>) -> Request {
    draft.listed_objects = 100;
    if draft.random.one_in(2) {
        draft.bucket_policy = Some(Holder::Bucket.slowest_match(draft.condition_key));
    }
    let body = format!(
        "<Delete><Quiet>true</Quiet>{}</Delete>",
        "<Object><Key>k</Key></Object>".repeat(draft.listed_objects)
    );
    let request = Request::new("POST", "/bucket?delete").header("user-agent", "a".repeat(2000));
    draft.with_body(request, body)
}

/// The upload has thousands of empty parts. Every list is refused, so the upload stays open.
fn completion(draft: &mut Draft<'_>) -> Request {
    let count = draft.random.pick(&[1, 1, 2, 500]);
    let etag = if count > 1 {
        hex::encode(Md5::digest(""))
    } else {
        "0".repeat(32)
    };
    let parts: String = (1..=count)
        .map(|number| format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"))
        .collect();
    let request = Request::new(
        "POST",
        &format!("/bucket/upload?uploadId={}", draft.upload_id),
    );
    draft.with_body(
        request,
        format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"),
    )
}

/// Returns JSON of about `bytes`: a valid policy, or repeated and nested values.
fn json(draft: &mut Draft<'_>, holder: Holder, bytes: usize) -> String {
    if draft.random.one_in(3) {
        let brackets = [("[", "]"), ("[1,", "1]"), ("1", ""), (r#"{"":["#, "]}")];
        return format!("[{}]", draft.random.nested(&brackets, ",", bytes));
    }
    let policy = holder.hostile(&mut draft.random, "aws:UserAgent", bytes);
    draft.has_wildcards = policy.has_wildcards;
    policy.text
}

fn policy_document(draft: &mut Draft<'_>) -> Request {
    let document = json(draft, Holder::Bucket, BUCKET_POLICY_BYTES);
    draft.new_policy_bytes = document.len();
    draft.with_body(Request::new("PUT", "/bucket?policy"), document)
}

fn sts(draft: &mut Draft<'_>) -> Request {
    let body = if draft.random.one_in(3) {
        draft.random.items(URI, FIELDS_BYTES, usize::MAX).join("&")
            + "&Action=AssumeRoleWithWebIdentity"
    } else {
        let bytes = draft.random.pick(&[SESSION_POLICY_BYTES, 9000]);
        let mut policy = Vec::new();
        uri::encode_into(
            json(draft, Holder::Session, bytes).as_bytes(),
            EncodeSet::Unreserved,
            &mut policy,
        );
        format!(
            "Action=AssumeRole&Policy={}",
            String::from_utf8(policy).unwrap()
        )
    };
    Request::new("POST", "/").body(body)
}

fn iam(draft: &mut Draft<'_>) -> Request {
    let start = draft.random.pick(&[
        "ListUsers&",
        "ListUsers&PathPrefix=",
        "GetUser&UserName=",
        "PutUserPolicy&UserName=a&PolicyName=a&PolicyDocument=",
    ]);
    let rest = draft.random.items(URI, FIELDS_BYTES, usize::MAX).join("&");
    Request::new("POST", "/").body(format!("Version=2010-05-08&Action={start}{rest}"))
}

fn form(draft: &mut Draft<'_>) -> Request {
    let pieces = ["a", ";a=b", "\r\na:b", "\r\n-", "\r\n--", "=?a"];
    let first = draft.random.repeated(&pieces, FIELDS_BYTES / 2);
    let second = draft.random.repeated(&pieces, FIELDS_BYTES / 2);
    match draft.random.below(3) {
        0 => draft.form(&[("key", "form"), ("x-amz-meta-a", &first)], "", &second),
        1 => draft.form(
            &[("key", "form"), (&format!("a\"{first}"), &second)],
            "",
            "content",
        ),
        _ => draft.form(&[("key", "form")], &first, &second),
    }
}

fn form_variables(draft: &mut Draft<'_>) -> Request {
    let value = draft
        .random
        .repeated(&["${filename}", "${filename}", "${", "a"], FIELDS_BYTES / 2);
    let file_head = format!(
        "; filename=\"{}\"",
        fill("a", draft.random.pick(&[1000, FIELDS_BYTES / 2]))
    );
    match draft
        .random
        .pick(&["key", "key", "x-amz-meta-a", "success_action_redirect"])
    {
        "key" => draft.form(&[("key", &value)], &file_head, "content"),
        name => draft.form(&[("key", "form"), (name, &value)], &file_head, "content"),
    }
}

fn form_policy(draft: &mut Draft<'_>) -> Request {
    let condition = draft.random.pick(&[
        r#"["starts-with","$content-type",""],"#,
        r#"["starts-with","$content-type",""],"#,
        r#"["eq","$a",""],"#,
        r#"["content-length-range",0,9],"#,
        "[],",
    ]);
    let conditions = fill(condition, FIELDS_BYTES / 3);
    let policy = format!(
        r#"{{"expiration":"2999-01-01T00:00:00Z","conditions":[{conditions}{{"key":"form"}}]}}"#
    );
    let content_type = draft.random.repeated(&[",", "a,", " "], FIELDS_BYTES / 2);
    draft.form(
        &[
            ("key", "form"),
            ("content-type", &content_type),
            ("policy", &STANDARD.encode(policy)),
        ],
        "",
        "content",
    )
}
