//! A bucket's default storage class, which applies to new objects whose requests do not specify one (AWS,
//! "PutBucketDefaultStorageClass").

use raft::state::record::{PlainSetting, StorageClass};

use crate::conn::Reply;
use crate::error::S3Result;
use crate::limits::SETTING_XML_BYTES_MAX;
use crate::pipeline::{Exchange, xml_body};
use crate::request::object_headers::storage_class_named;
use crate::xml::tree::Element;
use crate::xml::write::Xml;

const ROOT: &str = "DefaultStorageClassConfiguration";
const CLASS: &str = "DefaultStorageClass";

/// Handles GetBucketDefaultStorageClass.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let class = ex.bucket_record().await?.default_storage_class();
    Ok(Reply::xml(|out| write(class, out)))
}

/// Handles PutBucketDefaultStorageClass. STANDARD removes the setting.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let root = Element::parse(&document, ROOT, SETTING_XML_BYTES_MAX).await?;
    let name = root.allow_only(&[CLASS])?.required(CLASS)?.text()?;
    let class = storage_class_named(name.trim().as_bytes())?;
    ex.change_plain_setting(PlainSetting::default_storage_class(class), 200)
        .await
}

fn write(class: StorageClass, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root(ROOT);
    xml.text(CLASS, class.name());
    xml.close(ROOT);
}
