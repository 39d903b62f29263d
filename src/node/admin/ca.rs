//! Requests and reports the rotation of the CA, which [`crate::jobs::identity`] carries out on
//! every node.

use raft::state::command::{CaStep, ChangeCa, CommandKind, Outcome};
use raft::state::read;
use raft::state::record::{CaPhase, CaRecord};

use super::api::{JobAction, JobRequest, Progress, ProgressState};
use super::{Admin, unexpected};
use crate::cluster::{ErrorCode, RpcResult};
use crate::health::report::CaStatus;
use crate::identity::fingerprint;
use crate::tls::certificates;

/// Describes which members a rotation is waiting for.
fn describe_wait(admin: &Admin, ca: &CaRecord) -> String {
    let members = admin.metadata.members();
    let mut names = Vec::new();
    for member in ca.pending(&members) {
        let name = &member.record.name;
        if admin.peers.cluster.is_reachable(member.number) {
            names.push(name.clone());
        } else {
            names.push(format!("{name} (down: start it, or remove it)"));
        }
    }
    let names = names.join(", ");

    match ca.phase() {
        CaPhase::Idle => "waiting for the leader to generate a CA".to_owned(),
        CaPhase::Trust => format!("waiting for {names} to trust the new CA"),
        CaPhase::Reissue => format!("waiting for {names} to use a new certificate"),
        CaPhase::Drop => format!("waiting for {names} to drop the old CA"),
    }
}

pub(super) fn status(admin: &Admin) -> CaStatus {
    let ca = admin.secrets.ca.borrow();
    let identity = admin.secrets.cluster_keys.identity();
    let trusted = certificates(identity.ca_certificate.as_bytes()).unwrap_or_default();

    CaStatus {
        trusted: trusted
            .iter()
            .map(|certificate| hex::encode(fingerprint(certificate)))
            .collect(),
        rotation: ca.is_requested.then(|| describe_wait(admin, &ca)),
        is_exposed: ca.is_exposed,
    }
}

pub(super) async fn rotate(admin: &Admin, request: JobRequest) -> RpcResult<Progress> {
    if request.action == JobAction::Cancel {
        return Err(ErrorCode::InvalidRequest
            .with("cannot cancel the rotation of the CA: let it finish, and then rotate again if necessary"));
    }

    admin.wait_for_start().await?;
    admin.metadata.read_barrier().await?;

    if request.action == JobAction::Start {
        let change = ChangeCa {
            step: Some(CaStep::Request(true)),
            ..ChangeCa::default()
        };
        match admin.commit(CommandKind::ChangeCa(change)).await? {
            Outcome::Done => {}
            other => return Err(unexpected(&other)),
        }
    }

    let ca = admin.metadata.read_applied(|rows| read::ca(rows)).await?;
    let mut progress = Progress::default();
    if ca.is_requested {
        progress.obstacle = describe_wait(admin, &ca);
    } else {
        progress.state = ProgressState::Done;
    }

    admin.secrets.ca.replace(ca);
    Ok(progress)
}
