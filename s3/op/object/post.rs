//! PostObject: an upload from a browser's form (AWS, "POST Object").
//!
//! The form's fields carry the credentials and become the headers of an equivalent PutObject, which
//! is authorised and stored like any other. The file is streamed.

use std::ops::RangeInclusive;

use engine::blob::write::BlobWriter;
use engine::budget::{BudgetClass, BudgetPermit};
use engine::hash::Plan;
use engine::limits::SMALL_BLOB_BYTES;
use raft::state::record::VersionRecord;

use super::put;
use crate::auth::post_policy::PostPolicy;
use crate::conn::{BodyEvent, Reply};
use crate::error::{Code, S3Result};
use crate::http::form::{self, FIELDS_BYTES_MAX, Fields, Form};
use crate::http::head::RequestHead;
use crate::http::uri::{self, EncodeSet};
use crate::limits::OBJECT_PUT_BYTES_MAX;
use crate::name::ObjectKey;
use crate::op::multipart::complete;
use crate::operation::Operation;
use crate::pipeline::receive::{self, Received};
use crate::pipeline::{Exchange, check_head, minio_keys};
use crate::request::checksum::{self, DeclaredDigests};
use crate::request::tags;
use crate::service::access::Barrier;
use crate::service::audit;
use crate::xml;
use crate::xml::write::Xml;

/// The form fields without the prefix `x-amz-` that are converted to the header of the same name.
const HEADER_FIELDS: [&str; 11] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-md5",
    "content-type",
    "expires",
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-unmodified-since",
];
/// The `x-amz-*` fields that belong to the form's signature, and are not converted to headers.
const SIGNATURE_FIELDS: [&str; 5] = [
    "x-amz-algorithm",
    "x-amz-credential",
    "x-amz-date",
    "x-amz-security-token",
    "x-amz-signature",
];

/// The bytes of the body that have been read but not yet consumed.
struct Buffer {
    bytes: Vec<u8>,
    filled: usize,
    _memory: BudgetPermit,
}

impl Buffer {
    async fn new(ex: &mut Exchange<'_, '_>) -> S3Result<Buffer> {
        ex.body.ready().await?;
        let class = if FIELDS_BYTES_MAX <= SMALL_BLOB_BYTES {
            BudgetClass::Small
        } else {
            BudgetClass::Large
        };
        let _memory = ex.holder.acquire(class, FIELDS_BYTES_MAX).await?;
        Ok(Buffer {
            bytes: vec![0; FIELDS_BYTES_MAX],
            filled: 0,
            _memory,
        })
    }

    fn buffered(&self) -> &[u8] {
        &self.bytes[..self.filled]
    }

    fn consume(&mut self, count: usize) {
        self.bytes.copy_within(count..self.filled, 0);
        self.filled -= count;
    }

    /// Reads more of the body. Returns false at the end of the body. If the client stalls while memory is low, `writer`
    /// is told to release the memory that it does not need.
    async fn fill(
        &mut self,
        ex: &mut Exchange<'_, '_>,
        mut writer: Option<&mut BlobWriter>,
    ) -> S3Result<bool> {
        if self.filled == self.bytes.len() {
            return Err(Code::MaxPostPreDataLengthExceededError
                .field("MaxPostPreDataLengthBytes", FIELDS_BYTES_MAX.to_string()));
        }

        loop {
            match ex.body.read(&mut self.bytes[self.filled..]).await? {
                BodyEvent::Data(count) => {
                    self.filled += count;
                    return Ok(true);
                }
                BodyEvent::End => return Ok(false),
                BodyEvent::Shrink | BodyEvent::ChunkEnd => {
                    if let Some(writer) = &mut writer {
                        Box::pin(writer.park()).await?;
                    }
                    ex.body.ready().await?;
                }
            }
        }
    }
}

/// Handles PostObject.
pub(crate) async fn post(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let mut form = Form::new(ex.head.header_str("content-type").unwrap_or_default())?;
    let mut buffer = Buffer::new(ex).await?;
    loop {
        if let Some(start) = form.parse_fields(buffer.buffered())? {
            buffer.consume(start);
            break;
        }
        if !buffer.fill(ex, None).await? {
            return Err(form::malformed());
        }
    }
    form.expand_filename()?;
    ex.route.key = Some(ObjectKey::parse(form::required(&form.fields, "key")?)?);

    // The policy's conditions must see the request's bucket, whatever the form says.
    let form_bucket = form
        .fields
        .insert("bucket".to_owned(), ex.bucket()?.to_owned());

    // The credentials are form fields, so the caller can only be authenticated now.
    let claimed_access_key = match form.fields.get("x-amz-credential") {
        Some(credential) => audit::access_key_of(credential),
        None => form.fields.get("awsaccesskeyid").map(String::as_str),
    };
    ex.access.audit.get_mut().form_access_key = claimed_access_key.map(str::to_owned);
    let verified = ex
        .service
        .authenticate(
            || ex.access.as_client(ex.head),
            Barrier::First,
            |verifier| verifier.verify_form(&form.fields, ex.now_ms / 1000),
        )
        .await?;
    let admitted = ex.admit_caller(&verified).await?;

    let policy = form
        .fields
        .get("policy")
        .map(|text| PostPolicy::parse(text))
        .transpose()?;
    if let Some(policy) = &policy {
        policy.check(&form.fields, engine::io::unix_ms())?;
    }
    if form_bucket.is_some_and(|form_bucket| Some(&form_bucket) != form.fields.get("bucket")) {
        return Err(Code::AccessDenied
            .with("The form's bucket field does not match the bucket of the request."));
    }

    minio_keys::resolve(ex).await?;
    let head = equivalent_head(ex.head, &form.fields).await?;
    let holder = ex.holder;
    let mut put = ex.derive(&head, ex.route.clone());
    let sizes = policy.map_or(0..=u64::MAX, |policy| policy.sizes);
    let stored = admitted
        .run(
            holder,
            Box::pin(store(&mut put, &form, buffer, sizes)).as_mut(),
        )
        .await;

    // Add the error fields here, because only the derived head has the form's conditional headers.
    let (version, put_reply) = stored.map_err(|error| put.add_error_fields(error))?;
    respond(ex, &form.fields, &version, &put_reply)
}

/// Builds the head of the PutObject that the fields describe. From the POST request, only the
/// headers that describe the client are kept.
async fn equivalent_head(post_head: &RequestHead, fields: &Fields) -> S3Result<RequestHead> {
    // The head is HTTP/1.0, so that it parses without a Host header.
    let mut text = b"PUT / HTTP/1.0\r\n".to_vec();
    for name in ["referer", "user-agent"] {
        for value in post_head.header_all(name) {
            push_header(name, value, &mut text)?;
        }
    }

    for (name, value) in fields {
        match name.as_str() {
            "acl" => push_header("x-amz-acl", value.as_bytes(), &mut text)?,
            "tagging" => {
                let query = tags_as_query(value).await?;
                push_header("x-amz-tagging", &query, &mut text)?;
            }
            name if is_header_field(name) => push_header(name, value.as_bytes(), &mut text)?,
            _ => {}
        }
    }

    text.extend_from_slice(b"\r\n");

    let mut head = RequestHead::new();
    match head.parse(&text)? {
        Some(_) => Ok(head),
        None => Err(form::malformed()),
    }
}

/// Whether a form field is converted to the header of the same name.
fn is_header_field(name: &str) -> bool {
    HEADER_FIELDS.contains(&name)
        || name.starts_with("x-minio-")
        || (name.starts_with("x-amz-") && !SIGNATURE_FIELDS.contains(&name))
}

/// Appends a header line. Fails if the name or the value could inject another line.
fn push_header(name: &str, value: &[u8], text: &mut Vec<u8>) -> S3Result<()> {
    let is_valid_name = name
        .bytes()
        .all(|byte| byte.is_ascii_graphic() && byte != b':');
    let has_line_break = value.contains(&b'\r') || value.contains(&b'\n');
    if !is_valid_name || has_line_break {
        return Err(
            Code::InvalidArgument.with(format!("The field \"{name}\" is not valid as a header."))
        );
    }

    text.extend([name.as_bytes(), b": ", value, b"\r\n"].concat());
    Ok(())
}

/// Converts the XML document of the `tagging` field to the value of `x-amz-tagging`.
async fn tags_as_query(document: &str) -> S3Result<Vec<u8>> {
    let tags = xml::tags::parse(document.as_bytes(), tags::OBJECT_TAGS_MAX).await?;
    let mut query = Vec::new();
    for tag in tags.all {
        uri::encode_into(tag.key.as_bytes(), EncodeSet::Unreserved, &mut query);
        query.push(b'=');
        uri::encode_into(tag.value.as_bytes(), EncodeSet::Unreserved, &mut query);
        query.push(b'&');
    }
    Ok(query)
}

/// Authorises the upload and stores the file. Returns the version, and the reply of a PutObject.
async fn store(
    ex: &mut Exchange<'_, '_>,
    form: &Form,
    mut buffer: Buffer,
    sizes: RangeInclusive<u64>,
) -> S3Result<(std::sync::Arc<VersionRecord>, Reply)> {
    check_head(ex, Operation::PutObject).await?;
    let (new_object, customer_key) = put::parse_new_object(ex).await?;

    let declared = DeclaredDigests::from_head(ex.head)?;
    let plan = Plan {
        md5: true,
        checksum: Some(declared.algorithm().unwrap_or(checksum::DEFAULT)),
        ..Plan::default()
    };
    let (mut writer, key) = receive::new_writer(
        ex,
        new_object.destination(ex)?,
        None,
        plan,
        customer_key.as_ref(),
    )?;

    let max_size = OBJECT_PUT_BYTES_MAX.min(*sizes.end());
    loop {
        let (length, is_last) = form.file_content(buffer.buffered());
        let size = writer.received() + length as u64;
        if size > max_size {
            return Err(receive::too_large(size, max_size));
        }
        if ex.needs_reservation(writer.received()) {
            Box::pin(ex.reserve_quota(writer.received())).await?;
        }

        let mut content = &buffer.buffered()[..length];
        while !content.is_empty() {
            let space = writer.space().await?;
            let count = space.len().min(content.len());
            space[..count].copy_from_slice(&content[..count]);
            writer.advance(count).await?;
            content = &content[count..];
        }
        buffer.consume(length);

        if is_last {
            break;
        }
        if !buffer.fill(ex, Some(&mut writer)).await? {
            return Err(form::malformed());
        }
    }

    // Read what follows the file.
    while buffer.fill(ex, Some(&mut writer)).await? {}
    form.check_end(buffer.buffered())?;
    drop(buffer);

    if writer.received() < *sizes.start() {
        return Err(Code::EntityTooSmall
            .field("ProposedSize", writer.received().to_string())
            .field("MinSizeAllowed", sizes.start().to_string()));
    }

    let mut received = Received::finish(writer, key).await?;
    received.hide_md5(ex, customer_key.as_ref())?;
    let received = received.verify(ex, &declared).await?;
    put::commit(ex, received, new_object, customer_key.as_ref()).await
}

/// Builds the reply that the form asks for: a redirect, an XML document, or an empty reply.
fn respond(
    ex: &Exchange<'_, '_>,
    fields: &Fields,
    version: &VersionRecord,
    put_reply: &Reply,
) -> S3Result<Reply> {
    let bucket = ex.bucket()?;
    let key = ex.key()?;
    let etag = version.etag();
    let mut location = complete::location(ex, bucket, key).into_bytes();

    let redirect = fields
        .get("success_action_redirect")
        .or(fields.get("redirect"));
    let redirect = redirect.filter(|url| url.starts_with("https://") || url.starts_with("http://"));
    let status = fields.get("success_action_status").map(String::as_str);
    let mut reply = match (redirect, status) {
        (Some(url), _) => {
            location = redirect_location(url, bucket, key, &etag);
            Reply::empty(303)
        }
        (None, Some("200")) => Reply::empty(200),
        (None, Some("201")) => {
            let document = Reply::xml(|out| {
                let mut xml = Xml::document(out);
                xml.open("PostResponse");
                xml.text("Location", &String::from_utf8_lossy(&location));
                xml.text("Bucket", bucket);
                xml.text("Key", key);
                xml.etag(&etag);
                xml.close("PostResponse");
            });
            Reply {
                status: 201,
                ..document
            }
        }
        (None, _) => Reply::empty(204),
    };

    reply
        .lines()
        .raw(&put_reply.headers)
        .header("Location", location);
    Ok(reply)
}

/// Returns the form's redirect URL without its fragment, and with the new object in its query.
fn redirect_location(url: &str, bucket: &str, key: &str, etag: &str) -> Vec<u8> {
    let mut location: Vec<u8> = url.split('#').next().unwrap_or_default().into();
    let quoted_etag = format!("\"{etag}\"");
    for (name, value) in [("bucket", bucket), ("key", key), ("etag", &quoted_etag)] {
        let separator = if location.contains(&b'?') { b'&' } else { b'?' };
        location.push(separator);
        location.extend_from_slice(name.as_bytes());
        location.push(b'=');
        uri::encode_into(value.as_bytes(), EncodeSet::Unreserved, &mut location);
    }
    location
}
