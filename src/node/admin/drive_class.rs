//! Sets the class of one of this node's drives.

use engine::placement::layout::DriveClass;
use raft::state::command::{ChangeDriveClasses, CommandKind, Outcome};
use raft::state::record::{DriveRecord, StoredDriveClass};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::drives::{find_drive, own_drives};
use super::topology::{class_profile_changes, refused};
use super::{Admin, unexpected};
use crate::cluster::{ErrorCode, RpcResult};
use crate::text::quoted;

/// The value of [`DriveClassRequest::class`] that restores the detected class.
pub const DETECTED_CLASS: &str = "auto";

/// The request of [`super::api::SetDriveClass`]. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DriveClassRequest {
    /// The number or the path of a drive of the node that is asked.
    #[prost(string, tag = "1")]
    pub drive: String,
    /// `ssd`, `hdd`, or `auto` for the class that the node detects.
    #[prost(string, tag = "2")]
    pub class: String,
}

/// The response of [`super::api::SetDriveClass`]. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct DriveClassReport {
    /// The drive's number on its node.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// The drive's class now; absent if it is left to the node, which cannot detect it.
    #[prost(string, optional, tag = "2")]
    pub class: Option<String>,
    /// The consequences, one sentence each.
    #[prost(string, repeated, tag = "3")]
    pub facts: Vec<String>,
}

fn parse_class(text: &str) -> RpcResult<Option<DriveClass>> {
    let named = DriveClass::ALL
        .into_iter()
        .find(|class| class.name() == text);
    if named.is_none() && text != DETECTED_CLASS {
        return Err(ErrorCode::InvalidRequest.with(format!(
            "{} is not a class of drives: give ssd, hdd or {DETECTED_CLASS}",
            quoted(text)
        )));
    }
    Ok(named)
}

pub(super) async fn set(admin: &Admin, request: DriveClassRequest) -> RpcResult<DriveClassReport> {
    let chosen = StoredDriveClass::from(parse_class(&request.class)?);
    admin.wait_for_start().await?;
    let before = admin.current_topology().await?.layout;
    let drive = find_drive(&own_drives(admin)?, &request.drive)?.clone();
    let change = ChangeDriveClasses {
        node: admin.peers.number().into(),
        classes: [(drive.number, chosen.into())].into(),
        is_detected: false,
    };
    match admin
        .commit(CommandKind::ChangeDriveClasses(change))
        .await?
    {
        Outcome::Done => {}
        Outcome::TopologyRefused(refusal) => return Err(refused(refusal, &request.drive)),
        other => return Err(unexpected(&other)),
    }
    let after = admin.current_topology().await?.layout;
    let mut facts = class_profile_changes(&before, &after);
    if after.uses_classes() {
        facts.push("objects move to their class in the background: see `hamster jobs`".to_owned());
    } else if !after.has_both_classes() {
        facts.push("classes take effect once the cluster has both an ssd and an hdd".to_owned());
    } else {
        facts.push("the cluster does not place objects by class: see `hamster status`".to_owned());
    }
    let drive = DriveRecord {
        chosen_class: chosen.into(),
        ..drive
    };
    Ok(DriveClassReport {
        number: drive.number,
        class: drive.class().map(|class| class.name().to_owned()),
        facts,
    })
}
