//! GetBucketVersioning and PutBucketVersioning (AWS, "GetBucketVersioning", "PutBucketVersioning").

use raft::state::command::Setting;
use raft::state::record::Versioning;

use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::limits::SETTING_XML_BYTES_MAX;
use crate::pipeline::{Exchange, xml_body};
use crate::xml::parse::malformed;
use crate::xml::tree::Element;
use crate::xml::write::Xml;

/// Handles GetBucketVersioning.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let state = match ex.access.view {
        Some(_) => Versioning::Unversioned,
        None => ex.bucket_record().await?.versioning(),
    };
    Ok(Reply::xml(|out| write(state, out)))
}

/// Handles PutBucketVersioning.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let state = parse(&document).await?;
    ex.change_bucket(Setting::Versioning(state.into()), 200)
        .await
}

/// Parses `VersioningConfiguration`.
async fn parse(document: &[u8]) -> S3Result<Versioning> {
    let root = Element::parse(document, "VersioningConfiguration", SETTING_XML_BYTES_MAX).await?;
    root.only(&["Status", "MfaDelete"])?;
    let state = match root.value_of::<String>("Status")?.as_deref() {
        None => None,
        Some("Enabled") => Some(Versioning::Enabled),
        Some("Suspended") => Some(Versioning::Suspended),
        Some(_) => return Err(malformed()),
    };
    match root.value_of::<String>("MfaDelete")?.as_deref() {
        None | Some("Disabled") => {}
        Some("Enabled") => {
            return Err(Code::NotImplemented
                .with("Deletes with multi-factor authentication are not implemented."));
        }
        Some(_) => return Err(malformed()),
    }
    // The missing element is `Status`, although the message calls it "Versioning".
    state.ok_or_else(|| Code::IllegalVersioningConfigurationException.into())
}

/// Appends `VersioningConfiguration`, which is empty if versioning was never on.
fn write(state: Versioning, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("VersioningConfiguration");
    match state {
        Versioning::Unversioned => {}
        Versioning::Enabled => xml.text("Status", "Enabled"),
        Versioning::Suspended => xml.text("Status", "Suspended"),
    }
    xml.close("VersioningConfiguration");
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;

    #[test]
    fn a_state_is_read_back() {
        for state in [Versioning::Enabled, Versioning::Suspended] {
            let mut document = Vec::new();
            write(state, &mut document);
            assert_eq!(block_on(parse(&document)), Ok(state));
        }
    }

    #[test]
    fn a_configuration_needs_one_known_status_and_no_mfa() {
        for (inner, code) in [
            ("", Code::IllegalVersioningConfigurationException),
            ("<Status>On</Status>", Code::MalformedXML),
            (
                "<Status>Enabled</Status><Status>Enabled</Status>",
                Code::MalformedXML,
            ),
            ("<Status>Enabled</Status><Other/>", Code::MalformedXML),
            (
                "<Status>Enabled</Status><MfaDelete>Enabled</MfaDelete>",
                Code::NotImplemented,
            ),
        ] {
            let document = format!("<VersioningConfiguration>{inner}</VersioningConfiguration>");
            let error = block_on(parse(document.as_bytes())).unwrap_err();
            assert_eq!(error.code(), code, "{inner}");
        }
    }
}
