//! Writes the default XML responses for bucket features that are not configured.

use super::write::Xml;

/// Appends an empty document.
pub fn empty(root: &str, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root(root);
    xml.close(root);
}

/// Appends an empty list of configurations.
pub fn no_configurations(root: &str, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root(root);
    xml.text("IsTruncated", "false");
    xml.close(root);
}

/// Appends the `RequestPaymentConfiguration` of a bucket whose owner pays.
pub fn bucket_owner_pays(out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("RequestPaymentConfiguration");
    xml.text("Payer", "BucketOwner");
    xml.close("RequestPaymentConfiguration");
}
