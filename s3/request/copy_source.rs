//! Parses `x-amz-copy-source`, which names the object that CopyObject and UploadPartCopy read.

use crate::error::{Code, S3Error};
use crate::http::head::RequestHead;
use crate::http::uri::{self, Plus, Query};
use crate::name::{BucketName, ObjectKey};

/// A copy's source.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct CopySource {
    pub bucket: BucketName,
    pub key: ObjectKey,
    /// The version id; may be `null`.
    pub version_id: Option<String>,
}

impl CopySource {
    /// Parses the header: `bucket/key` or `/bucket/key`, percent-encoded, optionally followed by
    /// `?versionId=`. As at AWS, `+` is a space.
    pub fn from_head(head: &RequestHead) -> Result<CopySource, S3Error> {
        CopySource::parse(head, Plus::Space)
    }

    /// Like [`CopySource::from_head`], but `plus` decides how a `+` is decoded.
    pub(crate) fn parse(head: &RequestHead, plus: Plus) -> Result<CopySource, S3Error> {
        let source = head
            .header("x-amz-copy-source")
            .ok_or_else(|| invalid("x-amz-copy-source is missing."))?;
        if source.starts_with(b"arn:") {
            return Err(
                Code::NotImplemented.with("Copy sources by access point are not implemented.")
            );
        }

        // A client that does not encode the key may send a '?' in it. So only the last `?versionId=` begins the query,
        // and any other '?' is part of the key.
        let (path, query) = match memchr::memmem::rfind(source, b"?versionId=") {
            Some(question_mark) => (&source[..question_mark], &source[question_mark + 1..]),
            None => (source, &source[..0]),
        };

        // Some clients also encode the first slash.
        let decoded = uri::decode_str(path, plus)?;
        let path = decoded.strip_prefix('/').unwrap_or(&decoded);
        let (bucket, key) = match path.split_once('/') {
            Some((bucket, key)) if !key.is_empty() => (bucket, key),
            _ => return Err(invalid("The copy source must have the form bucket/key.")),
        };

        let version_id = Query::new(query)
            .get("versionId")?
            .map(|id| id.into_owned());
        if version_id.as_deref() == Some("") {
            return Err(invalid("Version id cannot be the empty string"));
        }

        Ok(CopySource {
            bucket: BucketName::parse(bucket)?,
            key: ObjectKey::parse(key)?,
            version_id,
        })
    }

    /// Returns the form that policies compare: decoded, and without a leading slash or a version
    /// id.
    pub fn canonical(&self) -> String {
        format!("{}/{}", self.bucket.as_str(), self.key.as_str())
    }
}

fn invalid(message: &str) -> S3Error {
    Code::InvalidArgument
        .with(message)
        .field("ArgumentName", "x-amz-copy-source")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(source: &str) -> Result<(String, String, Option<String>), Code> {
        let mut head = RequestHead::new();
        let text = format!("PUT /b/k HTTP/1.1\r\nHost: h\r\nx-amz-copy-source: {source}\r\n\r\n");
        head.parse(text.as_bytes()).unwrap().unwrap();
        let source = CopySource::from_head(&head).map_err(|e| e.code())?;
        Ok((
            source.bucket.into_string(),
            source.key.into_string(),
            source.version_id,
        ))
    }

    #[test]
    fn every_form_yields_bucket_key_and_version() {
        let plain = |key: &str| Ok(("bucket".to_string(), key.to_string(), None));
        assert_eq!(of("bucket/k"), plain("k"));
        assert_eq!(of("/bucket/a%2Fb%20c+d%2B//e"), plain("a/b c d+//e"));
        assert_eq!(of("%2Fbucket%2Fk"), plain("k"));
        assert_eq!(of("bucket//k"), plain("/k"));
        assert_eq!(of("bucket/k?x"), plain("k?x"));
        assert_eq!(of("bucket/k%3FversionId=1"), plain("k?versionId=1"));
        assert_eq!(
            of("bucket/k?versionId=null"),
            Ok(("bucket".into(), "k".into(), Some("null".into())))
        );
    }

    #[test]
    fn a_source_that_names_no_object_is_refused() {
        for (source, code) in [
            ("", Code::InvalidArgument),
            ("bucket", Code::InvalidArgument),
            ("bucket/", Code::InvalidArgument),
            ("bucket/k?versionId=", Code::InvalidArgument),
            ("Bu/k", Code::InvalidBucketName),
            ("bucket/../k", Code::InvalidURI),
            ("bucket/%ff", Code::InvalidURI),
            (
                "arn:aws:s3:us-west-2:1:accesspoint/x/object/k",
                Code::NotImplemented,
            ),
        ] {
            assert_eq!(of(source), Err(code), "{source}");
        }
    }
}
