//! Writes and validates `ServerSideEncryptionConfiguration` (AWS, "PutBucketEncryption"). The only supported
//! configuration is SSE-S3 (`AES256`).

use super::parse::{Elements, boolean, bounded_parser, malformed, set_once};
use super::write::Xml;
use crate::error::{Code, S3Error};
use crate::limits::SETTING_XML_BYTES_MAX;

/// Appends the default configuration: new objects are encrypted with SSE-S3.
pub fn write_default(out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("ServerSideEncryptionConfiguration");
    xml.open("Rule");
    xml.open("ApplyServerSideEncryptionByDefault");
    xml.text("SSEAlgorithm", "AES256");
    xml.close("ApplyServerSideEncryptionByDefault");
    xml.text("BucketKeyEnabled", "false");
    xml.close("Rule");
    xml.close("ServerSideEncryptionConfiguration");
}

/// Rejects any configuration other than the default.
pub async fn check_default(document: &[u8]) -> Result<(), S3Error> {
    let mut elements = bounded_parser(document, SETTING_XML_BYTES_MAX)?;
    elements.root("ServerSideEncryptionConfiguration").await?;
    let mut rule = None;
    while let Some(name) = elements.child().await? {
        match name.as_str() {
            "Rule" => set_once(&mut rule, check_rule(&mut elements).await?)?,
            _ => return Err(malformed()),
        }
    }
    elements.end().await?;
    rule.ok_or_else(malformed)
}

async fn check_rule(elements: &mut Elements<'_>) -> Result<(), S3Error> {
    let mut algorithm = None;
    let mut has_key_id = false;
    while let Some(name) = elements.child().await? {
        match name.as_str() {
            "ApplyServerSideEncryptionByDefault" => {
                while let Some(name) = elements.child().await? {
                    let text = elements.text().await?;
                    match name.as_str() {
                        "SSEAlgorithm" => set_once(&mut algorithm, text.trim().to_owned())?,
                        "KMSMasterKeyID" => has_key_id = true,
                        _ => return Err(malformed()),
                    }
                }
                if algorithm.is_none() {
                    return Err(malformed());
                }
            }
            // Only relevant to SSE-KMS.
            "BucketKeyEnabled" => {
                boolean(&elements.text().await?)?;
            }
            "BlockedEncryptionTypes" => {
                while elements.child().await?.is_some() {
                    if elements.text().await?.trim() != "NONE" {
                        return Err(Code::NotImplemented
                            .with("Blocking SSE-C per bucket is not implemented."));
                    }
                }
            }
            _ => return Err(malformed()),
        }
    }
    match algorithm.as_deref() {
        Some("AES256") if has_key_id => Err(Code::InvalidArgument.with(
            "a KMSMasterKeyID is not applicable if the default sse algorithm is not aws:kms or \
             aws:kms:dsse",
        )),
        None | Some("AES256") => Ok(()),
        Some("aws:kms" | "aws:kms:dsse") => Err(Code::NotImplemented
            .with("Encryption with KMS keys (SSE-KMS) is not implemented: use AES256.")),
        Some(_) => Err(malformed()),
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;

    #[test]
    fn the_only_configuration_is_accepted_as_it_is_written() {
        let mut written = Vec::new();
        write_default(&mut written);
        assert_eq!(block_on(check_default(&written)), Ok(()));
        let code = |rule: &str| {
            let document = format!(
                "<ServerSideEncryptionConfiguration>{rule}</ServerSideEncryptionConfiguration>"
            );
            block_on(check_default(document.as_bytes())).map_err(|error| error.code())
        };
        let rule = |algorithm: &str| {
            format!(
                "<Rule><ApplyServerSideEncryptionByDefault><SSEAlgorithm>{algorithm}</SSEAlgorithm>\
                 </ApplyServerSideEncryptionByDefault></Rule>"
            )
        };
        assert_eq!(code(&rule("AES256")), Ok(()));
        assert_eq!(code(&rule("aws:kms")), Err(Code::NotImplemented));
        assert_eq!(code(&rule("aes:kms")), Err(Code::MalformedXML));
        let by_default = |inner: &str| {
            code(&format!(
                "<Rule><ApplyServerSideEncryptionByDefault>{inner}</ApplyServerSideEncryptionByDefault></Rule>"
            ))
        };
        let key_id = "<KMSMasterKeyID>a</KMSMasterKeyID>";
        assert_eq!(
            by_default(&format!("<SSEAlgorithm>AES256</SSEAlgorithm>{key_id}")),
            Err(Code::InvalidArgument)
        );
        assert_eq!(
            (by_default(""), by_default(key_id)),
            (Err(Code::MalformedXML), Err(Code::MalformedXML))
        );
        assert_eq!(code(""), Err(Code::MalformedXML));
        let blocked = |kind: &str| {
            code(&format!(
                "<Rule><BlockedEncryptionTypes><EncryptionType>{kind}</EncryptionType></BlockedEncryptionTypes></Rule>"
            ))
        };
        assert_eq!(
            (blocked("NONE"), blocked("SSE-C")),
            (Ok(()), Err(Code::NotImplemented))
        );
    }
}
