//! Writes the XML response of GetBucketVersioning.

use raft::state::record::Versioning;

use super::write::Xml;

/// Appends `VersioningConfiguration`, which is empty if versioning was never on.
pub fn versioning(state: Versioning, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("VersioningConfiguration");
    match state {
        Versioning::Unversioned => {}
        Versioning::Enabled => xml.text("Status", "Enabled"),
        Versioning::Suspended => xml.text("Status", "Suspended"),
    }
    xml.close("VersioningConfiguration");
}
