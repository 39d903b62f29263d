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
    let configuration = if ex.access.view.is_some() {
        Configuration {
            state: Versioning::Unversioned,
            disables_mfa_delete: false,
        }
    } else {
        let bucket = ex.bucket_record().await?;
        Configuration {
            state: bucket.versioning(),
            disables_mfa_delete: bucket.is_mfa_delete_disabled,
        }
    };
    Ok(Reply::xml(|out| write(configuration, out)))
}

/// Handles PutBucketVersioning.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let configuration = parse(&document).await?;

    let state = configuration.state.into();
    let setting = if configuration.disables_mfa_delete && ex.can_read_back() {
        Setting::VersioningWithoutMfa(state)
    } else {
        Setting::Versioning(state)
    };
    ex.change_bucket(setting, 200).await
}

/// The contents of `VersioningConfiguration`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Configuration {
    state: Versioning,
    /// As at AWS, a reply has `MfaDelete` only once a client has sent it.
    disables_mfa_delete: bool,
}

/// Parses `VersioningConfiguration`.
async fn parse(document: &[u8]) -> S3Result<Configuration> {
    let root = Element::parse(document, "VersioningConfiguration", SETTING_XML_BYTES_MAX).await?;
    root.allow_only(&["Status", "MfaDelete"])?;
    let state = match root.value_of::<String>("Status")?.as_deref() {
        None => None,
        Some("Enabled") => Some(Versioning::Enabled),
        Some("Suspended") => Some(Versioning::Suspended),
        Some(_) => return Err(malformed()),
    };
    let disables_mfa_delete = match root.value_of::<String>("MfaDelete")?.as_deref() {
        None => false,
        Some("Disabled") => true,
        Some("Enabled") => {
            return Err(Code::NotImplemented
                .with("Deletes with multi-factor authentication are not implemented."));
        }
        Some(_) => return Err(malformed()),
    };

    // The missing element is `Status`, although the message calls it "Versioning".
    let state = state.ok_or(Code::IllegalVersioningConfigurationException)?;
    Ok(Configuration {
        state,
        disables_mfa_delete,
    })
}

/// Appends `VersioningConfiguration`, which is empty if versioning was never on.
fn write(configuration: Configuration, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("VersioningConfiguration");
    match configuration.state {
        Versioning::Unversioned => {}
        Versioning::Enabled => xml.text("Status", "Enabled"),
        Versioning::Suspended => xml.text("Status", "Suspended"),
    }
    if configuration.disables_mfa_delete {
        xml.text("MfaDelete", "Disabled");
    }
    xml.close("VersioningConfiguration");
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;

    #[test]
    fn a_state_is_read_back() {
        for (state, disables_mfa_delete) in
            [(Versioning::Enabled, false), (Versioning::Suspended, true)]
        {
            let configuration = Configuration {
                state,
                disables_mfa_delete,
            };
            let mut document = Vec::new();
            write(configuration, &mut document);
            assert_eq!(block_on(parse(&document)), Ok(configuration));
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
