//! The commands with which an operator changes nodes and drives.

use engine::placement::layout::Layout;

use crate::state::record::ProfileRecord;

/// A change of the state of a node or a drive. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum TopologyChange {
    /// Move the shards of the node or drive elsewhere.
    Drain = 0,
    /// Undo a drain, or a node's removal that is not complete.
    Undrain = 1,
    /// Remove the node or drive from the cluster permanently. A node first gives up its vote.
    Remove = 2,
    /// Rebuild a drive's shards elsewhere, because it has been down for the out delay.
    MarkOut = 3,
    /// Return a drive that was out to service.
    MarkIn = 4,
    /// Save the accumulated downtime of the node or drive. Since generation 8.
    SaveOutage = 5,
}

/// Changes the state of a node or of one of its drives. Repeating it changes nothing.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeTopology {
    /// The node's number.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The drive's number on that node; `None` for the node itself.
    #[prost(uint32, optional, tag = "2")]
    pub drive: Option<u32>,
    /// The stored [`TopologyChange`]; read it with `change()`.
    #[prost(enumeration = "TopologyChange", tag = "3")]
    pub change: i32,
    /// Remove the node or drive even if it holds shards.
    #[prost(bool, tag = "4")]
    pub force: bool,
    /// Drain or remove the node or drive even if that lowers the profile.
    #[prost(bool, tag = "5")]
    pub may_lower_profile: bool,
    /// The number of blobs that a forced removal may lose.
    #[prost(uint64, tag = "6")]
    pub accepted_loss: u64,
    /// The drives that were down or unverified when the removal was proposed. Their shards cannot prevent a loss.
    #[prost(uint32, repeated, tag = "7")]
    pub unavailable_drives: Vec<u32>,
    /// The result that the operator was shown. If given, the profile may be lowered only to this.
    #[prost(message, optional, tag = "8")]
    pub accepted_profile: Option<StatedProfile>,
    /// The [`staying_drives`](crate::state::cluster::topology::staying_drives) for which the consequences were worked out. If given, the
    /// change is refused once they differ. Since generation 8.
    #[prost(uint32, repeated, tag = "9")]
    pub expected_drives: Vec<u32>,
    /// The time that [`TopologyChange::SaveOutage`] saves, milliseconds.
    #[prost(uint64, tag = "10")]
    pub outage_ms: u64,
}

impl ChangeTopology {
    /// Builds the command that saves the time for which a node, or one of its drives, has been down.
    pub fn save_outage(node: u16, drive: Option<u32>, outage_ms: u64) -> ChangeTopology {
        let change = TopologyChange::SaveOutage.into();
        ChangeTopology {
            node: node.into(),
            drive,
            change,
            outage_ms,
            ..ChangeTopology::default()
        }
    }

    pub(crate) fn describe(&self) -> Option<String> {
        let action = match self.change() {
            TopologyChange::Drain => "drain",
            TopologyChange::Undrain => "undrain",
            TopologyChange::Remove => "remove",
            TopologyChange::MarkOut | TopologyChange::MarkIn | TopologyChange::SaveOutage => {
                return None;
            }
        };
        Some(match self.drive {
            Some(drive) => format!("{action} drive {drive} of member {}", self.node),
            None => format!("{action} member {}", self.node),
        })
    }

    pub(crate) fn is_known(&self) -> bool {
        TopologyChange::try_from(self.change).is_ok()
    }
}

/// The protection that a layout gives to new blobs.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    prost::Message,
    serde::Serialize,
    serde::Deserialize,
    schemars::JsonSchema,
)]
pub struct StatedProfile {
    /// The profile.
    #[prost(message, required, tag = "1")]
    pub profile: ProfileRecord,
    /// Whether the shards are spread over several nodes.
    #[prost(bool, tag = "2")]
    pub has_several_nodes: bool,
}

impl From<&Layout> for StatedProfile {
    fn from(layout: &Layout) -> StatedProfile {
        StatedProfile {
            profile: layout.profile().into(),
            has_several_nodes: layout.has_several_nodes(),
        }
    }
}

/// Changes the given labels of a member.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeLabels {
    /// The member's number.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The member's zone.
    #[prost(string, optional, tag = "2")]
    pub zone: Option<String>,
    /// The member's host.
    #[prost(string, optional, tag = "3")]
    pub host: Option<String>,
    /// The member's weight in placement, bytes; 0 for the size of its drives.
    #[prost(uint64, optional, tag = "4")]
    pub capacity_bytes: Option<u64>,
}

impl ChangeLabels {
    pub(crate) fn describe(&self) -> Option<String> {
        Some(format!("change the labels of member {}", self.node))
    }
}
