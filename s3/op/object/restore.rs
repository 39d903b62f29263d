//! RestoreObject (AWS, "RestoreObject"). An object of an archive class is always readable in Hamster, so it counts as
//! already restored, and the operation changes nothing.

use raft::state::record::StorageClass;

use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::limits::SETTING_XML_BYTES_MAX;
use crate::pipeline::lookup::existing_object;
use crate::pipeline::{Exchange, xml_body};
use crate::xml::tree::Element;

/// The children of `RestoreRequest` that ask for an S3 Select query.
const SELECT_ELEMENTS: [&str; 3] = ["Type", "SelectParameters", "OutputLocation"];

/// Handles RestoreObject.
pub(crate) async fn restore(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let request = Element::parse(&document, "RestoreRequest", SETTING_XML_BYTES_MAX).await?;
    for name in SELECT_ELEMENTS {
        if request.child(name)?.is_some() {
            return Err(Code::NotImplemented.with(format!(
                "S3 Select is not implemented: remove {name} from the request."
            )));
        }
    }

    let object = existing_object(ex).await?;
    if !StorageClass::from_stored(object.version.storage_class.as_deref()).is_archive() {
        return Err(Code::InvalidObjectState.into());
    }
    Ok(Reply::empty(200))
}
