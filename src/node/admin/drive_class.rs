//! Sets the class of one of this node's drives.

use engine::placement::DriveId;
use engine::placement::layout::{DriveClass, Layout};
use raft::state::command::{ChangeDriveClasses, CommandKind, Outcome};
use raft::state::record::{DriveRecord, StoredDriveClass};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::drives::{find_drive, own_drives};
use super::topology::{class_profile_changes, refused, storage_overhead};
use super::{Admin, unexpected};
use crate::cluster::{ErrorCode, RpcResult};
use crate::text::quoted;

/// The value of [`DriveClassRequest::class`] that restores the detected class.
pub const DETECTED_CLASS: &str = "auto";

/// The request of [`super::api::SetDriveClass`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DriveClassRequest {
    /// The number or the path of a drive on the node that receives the request.
    pub drive: String,
    /// `ssd`, `hdd`, or `auto` for the class that the node detects.
    pub class: String,
    /// Whether the operator has agreed that objects will take more space.
    pub confirmed: bool,
}

/// The response of [`super::api::SetDriveClass`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct DriveClassReport {
    /// The drive's number on its node.
    pub number: u32,
    /// The drive's new class; absent if the class is `auto` and the node cannot detect it.
    pub class: Option<String>,
    /// The consequences, one sentence each.
    pub facts: Vec<String>,
    /// The question that the operator must confirm. If it is not empty, nothing has changed: repeat the request with
    /// `confirmed`.
    pub question: String,
}

fn parse_class(text: &str) -> RpcResult<Option<DriveClass>> {
    let named = DriveClass::ALL
        .into_iter()
        .find(|class| class.name() == text);
    if named.is_none() && text != DETECTED_CLASS {
        return Err(ErrorCode::InvalidRequest.with(format!(
            "{} is not a drive class: give ssd, hdd or {DETECTED_CLASS}",
            quoted(text)
        )));
    }
    Ok(named)
}

/// Returns a copy of the layout in which the drive `id` has the given class.
fn with_class(layout: &Layout, id: DriveId, class: Option<DriveClass>) -> Layout {
    let mut drives = layout.drives().to_vec();
    for drive in drives.iter_mut().filter(|drive| drive.id == id) {
        drive.class = class;
    }
    Layout::new(drives, layout.policy())
}

/// Returns a warning if large objects without a storage class would take more space.
pub(super) fn space_warning(before: &Layout, after: &Layout) -> Option<String> {
    let old = before.for_blob(None, None).profile();
    let new = after.for_blob(None, None).profile();
    let old_overhead = storage_overhead(old);
    let new_overhead = storage_overhead(new);
    (new_overhead > old_overhead).then(|| {
        format!(
            "large objects will be re-encoded from {old} to {new}, and their storage overhead \
             rises from {old_overhead:.2}x to {new_overhead:.2}x"
        )
    })
}

/// Records the class that an operator has chosen for a drive of this node.
async fn choose_class(admin: &Admin, number: u32, class: StoredDriveClass) -> RpcResult<()> {
    let change = ChangeDriveClasses {
        node: admin.peers.number().into(),
        classes: [(number, class.into())].into(),
        is_detected: false,
    };
    match admin
        .commit(CommandKind::ChangeDriveClasses(change))
        .await?
    {
        Outcome::Done => Ok(()),
        Outcome::TopologyRefused(refusal) => Err(refused(refusal, &number.to_string())),
        other => Err(unexpected(&other)),
    }
}

pub(super) async fn set(admin: &Admin, request: DriveClassRequest) -> RpcResult<DriveClassReport> {
    let chosen = StoredDriveClass::from(parse_class(&request.class)?);
    admin.wait_for_start().await?;

    let before = admin.current_topology().await?.layout;
    let drive = DriveRecord {
        chosen_class: chosen.into(),
        ..find_drive(&own_drives(admin)?, &request.drive)?.clone()
    };
    let id = DriveId::new(admin.peers.number(), drive.number as u16);

    if !request.confirmed
        && let Some(warning) = space_warning(&before, &with_class(&before, id, drive.class()))
    {
        return Ok(DriveClassReport {
            number: drive.number,
            question: format!(
                "With this class, {warning}. To set several classes first, run `hamster tune \
                 --drive-classes off`. Change the class?"
            ),
            ..DriveClassReport::default()
        });
    }

    choose_class(admin, drive.number, chosen).await?;

    let after = admin.current_topology().await?.layout;
    let mut facts = class_profile_changes(&before, &after);
    if after.uses_classes() {
        facts.push("objects move to their class in the background: see `hamster jobs`".to_owned());
    } else if !after.has_both_classes() {
        facts.push("classes take effect once the cluster has both an ssd and an hdd".to_owned());
    } else {
        facts.push("the cluster does not place objects by class: see `hamster status`".to_owned());
    }

    Ok(DriveClassReport {
        number: drive.number,
        class: drive.class().map(|class| class.name().to_owned()),
        facts,
        question: String::new(),
    })
}
