//! Adds a member to the cluster through Raft, and removes the lost member that it may replace.
//! [`crate::cluster::join_server`] has already checked the signature of the candidate's token.

use engine::ids::NodeId;
use raft::error::NEWER_GENERATION;
use raft::state::command::{CommandKind, Join, JoinRefusal, Outcome};
use raft::state::read;
use raft::state::record::{Bytes16, Member, MemberRecord, MemberState};

use super::dependents::{self, Dependents, is_dependable};
use super::{Admin, unexpected};
use crate::cluster::join_server::{Admission, Candidate};
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::recovery::position::{LogEntry, MissingWrites, Position};

pub(super) async fn admit(admin: &Admin, candidate: Candidate) -> RpcResult<Admission> {
    admin.wait_for_start().await?;

    let member = MemberRecord {
        node_id: candidate.node.0.into(),
        name: candidate.name.clone(),
        address: candidate.address.clone(),
        public_key: candidate.key,
        host: candidate.host,
        zone: candidate.zone,
        capacity_bytes: candidate.capacity_bytes,
        generation: candidate.generation,
        ..MemberRecord::default()
    };

    let token_id = Bytes16::from_slice(&candidate.token).ok_or_else(|| {
        ErrorCode::InvalidRequest
            .with("the token's id is malformed: make another with `hamster token`")
    })?;
    let mut join = Join {
        token_id,
        expires_ms: candidate.token_expires_ms,
        member: Some(member),
        replaces: None,
        issuer: candidate.token_issuer,
        unavailable_drives: Vec::new(),
        force: candidate.force,
        readmit: candidate.readmit,
    };

    if candidate.readmit {
        check_readmission(admin, candidate.node, candidate.former_position).await?;
    }

    let mut loss = None;
    if let Some(text) = &candidate.replaces {
        admin.metadata.read_barrier().await?;
        let replaced = admin.member(text);
        // Report an unknown name only after the token has been checked. Until then, use an id that no member has.
        join.replaces = Some(
            replaced
                .as_ref()
                .map_or(Bytes16::default(), |member| member.record.node_id),
        );

        // The errors below reveal the names of members and objects, so reject a used or revoked token first.
        if let Some(refusal) = preview_refusal(admin, &join).await?
            && refusal != JoinRefusal::ReplacesNonMember
        {
            return Err(refusal_error(admin, refusal, &candidate.name));
        }

        // If the candidate is a member already, this is a retry after a lost response. It replaces nothing, although
        // the name in `replaces` may now match the candidate itself.
        let is_retry = admin
            .metadata
            .members()
            .iter()
            .any(|member| member.record.node_id.to_bytes() == candidate.node.0);
        if !is_retry {
            let replaced = replaced?;
            let (unavailable_drives, lost_blobs) = check_replacement(admin, &replaced).await?;
            join.unavailable_drives = unavailable_drives;
            if lost_blobs.count.blobs > 0 {
                loss = Some(format!(
                    "replacing {} loses {}",
                    replaced.record.name,
                    lost_blobs.describe_loss(admin)
                ));
            }
        }
    }

    if candidate.needs_unused_address {
        check_address(admin, &join).await?;
    }

    match (admin.commit(CommandKind::Join(Box::new(join))).await?, loss) {
        (Outcome::Joined { number }, loss) => {
            let loss = if candidate.force { loss } else { None };
            if let Some(loss) = &loss {
                tracing::warn!("{loss}; continuing because of --force");
            }
            Ok(Admission {
                number,
                members: admin.metadata.members().to_vec(),
                loss,
            })
        }
        (Outcome::JoinRefused(JoinRefusal::WouldLoseData(_)), Some(loss)) => {
            Err(ErrorCode::DataLoss.with(loss))
        }
        (Outcome::JoinRefused(refusal), _) => Err(refusal_error(admin, refusal, &candidate.name)),
        (other, _) => Err(unexpected(&other)),
    }
}

/// Returns why the join would be refused even with `--force`. Commits nothing.
async fn preview_refusal(admin: &Admin, join: &Join) -> RpcResult<Option<JoinRefusal>> {
    let forced = Join {
        force: true,
        ..join.clone()
    };
    match admin.metadata.preview_join(forced).await? {
        Some(Outcome::JoinRefused(refusal)) => Ok(Some(refusal)),
        _ => Ok(None),
    }
}

/// Refuses a new node at the address of a member that it does not replace. The node may be that
/// same member, started under another host name and without its volume mounted.
async fn check_address(admin: &Admin, join: &Join) -> RpcResult<()> {
    let Some(new_member) = &join.member else {
        return Ok(());
    };

    admin.metadata.read_barrier().await?;
    let members = admin.metadata.members();

    // A retry after a lost response finds its own record.
    if members
        .iter()
        .any(|member| member.record.node_id == new_member.node_id)
    {
        return Ok(());
    }

    let holder = members.iter().map(|member| &member.record).find(|member| {
        member.state() != MemberState::Removed
            && Some(member.node_id) != join.replaces
            && member.address.eq_ignore_ascii_case(&new_member.address)
    });
    let Some(holder) = holder else { return Ok(()) };

    // The error below reveals the name of a member, so reject a used or revoked token first.
    if let Some(refusal) = preview_refusal(admin, join).await? {
        return Err(refusal_error(admin, refusal, &new_member.name));
    }

    let conflict = format!(
        "the member {} has the address {}",
        holder.name, holder.address
    );
    Err(identity_taken(&conflict, holder, "--advertise"))
}

/// Refuses to readmit a member that is up, or whose metadata may contain writes that the recovered cluster does not
/// have.
async fn check_readmission(
    admin: &Admin,
    node: NodeId,
    position: Option<Position>,
) -> RpcResult<()> {
    let members = admin.metadata.members();
    let member = members
        .iter()
        .find(|member| member.record.node_id.to_bytes() == node.0);
    if member.is_some_and(|member| admin.peers.cluster.is_reachable(member.number)) {
        return Err(ErrorCode::FailedPrecondition
            .with("this member is still up: stop it before it is readmitted"));
    }

    let Some(position) = position else {
        return Ok(());
    };

    let recoveries = admin
        .metadata
        .read_latest(|rows| read::recoveries(rows))
        .await?;
    let settings = admin.metadata.settings();
    let fork = LogEntry {
        term: settings.recovered_term,
        index: settings.recovered_index,
    };
    let (lack, cluster_recovery_point) = position.compare_with_cluster(fork, &recoveries);

    let consequence = if settings.is_recovering {
        "Doing so discards all of the cluster's writes since the recovery"
    } else {
        "Doing so discards all of the cluster's writes since the recovery, and may bring back only the names of the \
         objects, because the recovery is confirmed and their shards are being deleted"
    };
    let message = match lack {
        MissingWrites::Nothing => return Ok(()),
        MissingWrites::LaterWrites => format!(
            "readmitting this node would lose writes: its metadata reaches {}, but the cluster \
             was recovered from {cluster_recovery_point}. To keep those writes, stop the cluster and run \
             `hamster recover` on this node. {consequence}. To discard this node's writes \
             instead, pass --force",
            position.end
        ),
        MissingWrites::BetterRecovery(node_recovery_point) => format!(
            "readmitting this node would lose writes: it was recovered from \
             {node_recovery_point}, but the cluster was recovered from {cluster_recovery_point}. \
             To keep those writes, stop the cluster, start this node and readmit the other nodes through it. \
             {consequence}. To discard this node's writes instead, pass --force"
        ),
        MissingWrites::WritesSinceRecovery(node_recovery_point) => format!(
            "readmitting this node may lose what clients wrote to it after its own recovery from \
             {node_recovery_point}. The cluster was recovered from {cluster_recovery_point}, so the cluster \
             has all earlier writes. Keep the cluster, and pass --force to discard this node's later \
             writes"
        ),
    };
    Err(ErrorCode::DataLoss.with(message))
}

/// Refuses to replace a member that is up. Otherwise returns the drives that repair cannot rely on, and the blobs that
/// repair could not rebuild from the remaining drives. The state machine counts these blobs again, and makes the final
/// decision.
async fn check_replacement(admin: &Admin, member: &Member) -> RpcResult<(Vec<u32>, Dependents)> {
    if admin.peers.cluster.is_reachable(member.number) {
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "the node {} is still up: stop it before it is replaced",
            member.record.name
        )));
    }

    let topology = admin.current_topology().await?;
    let lost_blobs = dependents::find(
        admin,
        |id| id.node() == member.number,
        |id| is_dependable(&topology, id),
    )
    .await?;
    Ok((dependents::unverified_drives(&topology), lost_blobs))
}

/// Returns the error for a node without data that has the name of a member.
fn name_taken(admin: &Admin, name: &str) -> RpcError {
    let conflict = format!("another member is called {name}");
    let members = admin.peers.members();
    match members.iter().find(|member| member.record.name == name) {
        Some(namesake) => identity_taken(&conflict, &namesake.record, "--node"),
        None => ErrorCode::NameTaken.with(format!("{conflict}: give this node another --node")),
    }
}

/// Returns the error for a node without data that might be `member`. If it really is a new node,
/// another value of `flag` resolves the conflict.
fn identity_taken(conflict: &str, member: &MemberRecord, flag: &str) -> RpcError {
    ErrorCode::NameTaken.with(format!(
        "{conflict}. If this node is that member, mount its volume and start it again. If its \
         data is permanently lost, add --replaces {}. If this is a new node, give it another \
         {flag}",
        NodeId(member.node_id.to_bytes())
    ))
}

fn refusal_error(admin: &Admin, refusal: JoinRefusal, name: &str) -> RpcError {
    use ErrorCode::{Denied, FailedPrecondition, NotFound};
    match refusal {
        JoinRefusal::TokenUsed => Denied
            .with("another node has joined with this token: make a new token with `hamster token`"),
        JoinRefusal::TokenExpired => {
            Denied.with("the token has expired: make another with `hamster token`")
        }
        JoinRefusal::IssuerRemoved => Denied.with(
            "the node that issued this token is not a member: run `hamster token` on a member to \
             get a new token",
        ),
        JoinRefusal::IdTaken => Denied.with(
            "this node's id belongs to a member with another key: join with a new data directory",
        ),
        JoinRefusal::Removed => Denied.with(crate::cluster::REMOVED),
        JoinRefusal::NameTaken => name_taken(admin, name),
        JoinRefusal::ReplacesNonMember => NotFound
            .with("the member given in --replaces has just been removed: see `hamster status`"),
        JoinRefusal::WouldLoseData(lost) => ErrorCode::DataLoss.with(format!(
            "the replacement leaves {} objects or parts with too few intact shards, and may lose them",
            lost.blobs
        )),
        JoinRefusal::NotAMember => NotFound.with(
            "this node is not in the cluster's metadata, so its shards cannot be used: join with \
             a new data directory",
        ),
        JoinRefusal::TooOld(generation) => FailedPrecondition.with(format!(
            "{NEWER_GENERATION} {generation}, which this binary does not \
             support: use a later version"
        )),
        JoinRefusal::Full => {
            FailedPrecondition.with("the cluster has used all of its 65,535 member numbers")
        }
    }
}
