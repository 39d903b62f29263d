//! Adds a member to the cluster through Raft, and removes the lost member that it may replace.
//! [`crate::cluster::join_server`] has already checked the signature of its token.

use engine::ids::NodeId;
use raft::state::command::{CommandKind, Join, JoinRefusal, Outcome};
use raft::state::record::{Bytes16, Member, MemberRecord, MemberState};

use super::{Admin, find_member};
use crate::cluster::join_server::{Admission, Candidate};
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::jobs::dependents;

pub(super) async fn admit(admin: &Admin, candidate: Candidate) -> RpcResult<Admission> {
    admin.wait_for_start().await?;
    let member = MemberRecord {
        node_id: candidate.node.0.into(),
        name: candidate.name.clone(),
        address: candidate.address,
        public_key: candidate.key,
        host: candidate.host,
        zone: candidate.zone,
        capacity_bytes: candidate.capacity_bytes,
        ..MemberRecord::default()
    };
    let token_id = Bytes16::from_slice(&candidate.token).ok_or_else(|| {
        ErrorCode::InvalidRequest.with("the token's id is malformed: make another with `hamster token`")
    })?;
    let mut join = Join {
        token_id,
        expires_ms: candidate.token_expires_ms,
        member: Some(member),
        replaces: None,
        issuer: candidate.token_issuer,
    };
    if let Some(text) = &candidate.replaces {
        admin.metadata.read_barrier().await?;
        let members = admin.metadata.members();
        let current = members.iter().filter(|member| member.record.state() != MemberState::Removed);
        let replaced = find_member(text, current, |Member { number, record }| {
            (&record.name, (*number).into(), Some(NodeId(record.node_id.to_bytes())))
        });
        join.replaces = Some(replaced.as_ref().map_or(Bytes16::default(), |member| member.record.node_id));
        // The errors below name members and objects, so a used or revoked token must not get that far.
        if let Some(Outcome::JoinRefused(refusal)) = admin.metadata.preview_join(join.clone()).await?
            && refusal != JoinRefusal::ReplacesNonMember
        {
            return Err(refused(refusal, &candidate.name));
        }
        // A retry after a lost response replaces nothing, although the name may now match the candidate itself.
        if !members.iter().any(|member| member.record.node_id.to_bytes() == candidate.node.0) {
            check_replacement(admin, replaced?, candidate.force).await?;
        }
    }
    match admin.metadata.commit(CommandKind::Join(join)).await? {
        Outcome::Joined { number } => Ok(Admission { number, members: admin.metadata.members().to_vec() }),
        Outcome::JoinRefused(refusal) => Err(refused(refusal, &candidate.name)),
        other => Err(ErrorCode::Internal.with(format!("the join had the unexpected outcome {other:?}"))),
    }
}

/// Refuses to replace a member that is up. Without `force`, also refuses if the others cannot rebuild its shards.
async fn check_replacement(admin: &Admin, member: &Member, force: bool) -> RpcResult<()> {
    let (name, cluster) = (&member.record.name, &admin.peers.cluster);
    if cluster.is_reachable(member.number) {
        return Err(ErrorCode::FailedPrecondition
            .with(format!("the node {name} is still up: stop it before it is replaced")));
    }
    let risk = match dependents::dependents(&admin.metadata, cluster, member.number.into()).await {
        Ok(lost) if lost.blobs == 0 => return Ok(()),
        Ok(lost) => format!("replacing {name} loses {lost}"),
        Err(error) => format!("replacing {name} may lose data ({error})"),
    };
    if force {
        tracing::warn!("{risk}; continuing because of --force");
        return Ok(());
    }
    Err(ErrorCode::FailedPrecondition.with(format!(
        "{risk}: start the nodes that are down and wait for repair, or accept the loss with --force"
    )))
}

fn refused(refusal: JoinRefusal, name: &str) -> RpcError {
    use ErrorCode::{Denied, FailedPrecondition, NotFound};
    match refusal {
        JoinRefusal::TokenUsed => {
            Denied.with("another node has joined with this token: make a new token with `hamster token`")
        }
        JoinRefusal::TokenExpired => Denied.with("the token has expired: make another with `hamster token`"),
        JoinRefusal::IssuerRemoved => Denied.with(
            "the node that made this token is not a member: make another with `hamster token` at a member",
        ),
        JoinRefusal::IdTaken => {
            Denied.with("a member with another key has this node's id: join with a new data directory")
        }
        JoinRefusal::Removed => {
            Denied.with("this node was removed from the cluster: join with a new data directory")
        }
        JoinRefusal::NameTaken => {
            FailedPrecondition.with(format!("another member is called {name}: give this node another --node"))
        }
        JoinRefusal::ReplacesNonMember => {
            NotFound.with("the member that --replaces names was removed meanwhile: see `hamster status`")
        }
        JoinRefusal::Full => FailedPrecondition.with("the cluster has used all of its 65,535 member numbers"),
    }
}
