//! The three operations of S3 Control on a bucket's tags (AWS, "ListTagsForResource",
//! "TagResource", "UntagResource"). They act on the same tags as [`super::tagging`].

use raft::state::command::Setting;
use raft::state::record::TagEdit;

use crate::auth::sigv4::Version;
use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::http::uri::{self, Plus};
use crate::iam::ACCOUNT_ID;
use crate::pipeline::{Exchange, xml_body};
use crate::request::tags;
use crate::route::ACCOUNT_HEADER;
use crate::xml;

/// Handles ListTagsForResource.
pub(crate) async fn list_tags(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    check_caller(ex)?;

    let bucket = ex.bucket_record().await?;
    let tags = bucket.tags().map_or(&[][..], |tags| &tags.all[..]);
    Ok(Reply::xml(|out| xml::control::write_tags(tags, out)))
}

/// Handles TagResource.
pub(crate) async fn tag(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    check_caller(ex)?;

    let document = xml_body::read(ex).await?;
    let edit = TagEdit {
        added: xml::control::parse_tags(&document).await?.all,
        removed: Vec::new(),
    };
    ex.change_bucket(Setting::TagEdit(edit), 204).await
}

/// Handles UntagResource.
pub(crate) async fn untag(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    check_caller(ex)?;

    let mut removed = Vec::new();
    for (name, value) in ex.head.query().pairs() {
        if uri::name_is(name, "tagKeys") {
            removed.push(uri::decode_str(value, Plus::Space)?.into_owned());
        }
    }
    tags::check_bucket_keys(&removed)?;

    let edit = TagEdit {
        added: Vec::new(),
        removed,
    };
    ex.change_bucket(Setting::TagEdit(edit), 204).await
}

/// Fails unless the request is signed with Signature Version 4 and addresses Hamster's account. A signature is required
/// because a public policy must not open these operations. Version 2 is not enough, because it does not sign `tagKeys`.
fn check_caller(ex: &Exchange<'_, '_>) -> S3Result<()> {
    let version = ex.access.signature.map(|signature| signature.version);
    if !matches!(version, Some(Version::V4)) {
        return Err(Code::AccessDenied.with("S3 Control needs Signature Version 4."));
    }

    if ex.head.header_str(ACCOUNT_HEADER) != Some(ACCOUNT_ID) {
        return Err(Code::AccessDenied.with(format!(
            "{ACCOUNT_HEADER} names another account. The id of Hamster's account is {ACCOUNT_ID}."
        )));
    }
    Ok(())
}
