//! Administration of a running node.
//!
//! [`api`] declares the operations, `Admin` runs them on the Raft core (core 0), and the CLI calls them over the
//! cluster port or the admin port. Every decision is made here, so the CLI only prints, asks and polls.
//!
//! Terms that many operations use:
//! - The *layout* is the list of drives with their roles, classes and failure domains. The *topology* is the layout
//!   together with the current condition of each drive.
//! - A *group* is a placement group: all blobs with the same partition, profile, drives and known damage. The *census*
//!   counts the blobs of each group in memory.
//! - A drive is *verified* once its inventory has recorded which of its shards are missing.
//! - A *read barrier* waits until this node has applied every command that was committed before the barrier began.
//! - A command's *authority* lists the records that permitted it, such as the caller's key. *Apply*, the execution of
//!   the committed command, checks that those records are unchanged.

pub mod api;
mod audit;
pub(crate) mod backup;
mod buckets;
mod ca;
mod can_stop;
mod damaged;
pub mod default_cors;
mod dependents;
mod differences;
mod drive_class;
mod drives;
mod encoding;
mod encryption;
mod failure;
mod forecast;
pub(crate) mod gateway;
mod history;
pub(crate) mod iam;
mod join;
mod keys;
mod level;
mod locate;
pub(crate) mod minio;
mod owners;
mod parts;
mod peers;
mod prefix_quota;
mod progress;
mod quota;
mod recovery;
pub mod rights;
mod settings;
mod settling;
mod status;
mod targets;
mod token;
mod topology;
mod trace;

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use engine::drives::NodeDrives;
use engine::ids::NodeId;
use engine::io::Stream;
use engine::placement::plan::Topology;
use engine::transport::wire;
pub(crate) use parts::{Monitoring, RepairControls, Secrets, StartGate};
use raft::Metadata;
use raft::state::audit::{Actor, Route};
use raft::state::command::{Authority, CommandKind, Outcome};
use raft::state::generation::ADMIN_AUTHORITY_GENERATION;
use raft::state::record::{Caller, CallerKind, Member, MemberState};
use s3::auth::sigv4::keys::Credentials;
use s3::iam::principal::ROOT_NAME;
pub(crate) use settling::SettlingMonitor;

use crate::changes::destination::Connector;
use crate::cluster::join_server::{Admission, Candidate};
use crate::cluster::peer_pool::PeerPool;
use crate::cluster::server::Handler;
use crate::cluster::{ErrorCode, Hello, MemberList, RpcError, RpcKind, RpcResult};
use crate::health::ClusterMonitor;
use crate::identity::NodeRecord;
use crate::jobs::access_keys::FetchIssuerKeys;
use crate::jobs::drives::DriveKeeper;
use crate::text::quoted;

/// The maximum number of times that a command is proposed while its caller's key keeps changing.
const ATTEMPTS_MAX: usize = 5;

/// The parts of a node that admin operations use.
#[derive(Clone)]
pub struct Admin {
    /// This node's identity.
    pub record: NodeRecord,
    /// The Raft core's handle to the metadata.
    pub metadata: Metadata,
    /// This node's part of the Raft group.
    pub(crate) group: raft::Node,
    /// The Raft core's connections to the other members.
    pub(crate) peers: Rc<PeerPool>,
    /// Reports whether the node has finished starting up.
    pub(crate) start: StartGate,
    /// This node's keys, credentials and certificates.
    pub(crate) secrets: Secrets,
    /// What this node has observed.
    pub(crate) monitoring: Monitoring,
    /// The redundancy of the stored blobs, and the rate at which it is restored.
    pub(crate) repair: RepairControls,
    /// Adds drives.
    pub(crate) drive_keeper: DriveKeeper,
    /// The backups that `hamster backup` is fetching.
    pub(crate) backups: Rc<backup::Exports>,
    /// Creates the clients with which targets are tested.
    pub(crate) connector: Arc<dyn Connector>,
    /// Checks that the replica of a new replication rule is usable.
    pub(crate) check_replica: Rc<s3::service::ReplicaCheck>,
    /// Fetches the keys of a new role's issuer.
    pub(crate) fetch_issuer_keys: FetchIssuerKeys,
    /// Checks the caller of the running operation; see [`api::Caller::authorise`].
    pub(crate) authorise: Option<level::Authorise>,
    /// The level of that caller.
    pub(crate) level: api::Level,
    /// Who that caller is, for the audit log.
    pub(crate) actor: Actor,
    /// Whether the running operation has made a change that has its own line in the audit log.
    pub(crate) has_logged_change: Rc<Cell<bool>>,
}

impl Admin {
    /// Returns this node's root credentials; `None` if it has none.
    pub fn root_credentials(&self) -> Option<&Credentials> {
        self.secrets.roots.credentials.as_ref()
    }

    /// Publishes and logs the cluster's health for as long as the core runs.
    pub async fn monitor_cluster(self) {
        let monitor = ClusterMonitor {
            metadata: self.metadata.clone(),
            peers: self.peers.clone(),
            health: self.monitoring.health.clone(),
            last_contacts: self.monitoring.last_contacts.clone(),
        };
        monitor.run(|| status::local(&self)).await;
    }

    /// Waits until the node can commit commands.
    async fn wait_for_start(&self) -> RpcResult<()> {
        self.start.wait(&self.monitoring.health).await
    }

    /// Returns this node's drives.
    fn drives(&self) -> &NodeDrives {
        self.peers.cluster.local().node_drives()
    }

    /// Returns the topology, after waiting until the census includes every change that was acknowledged before the
    /// topology was taken.
    ///
    /// The order matters. A drive commits the list of its missing shards before it reports itself as verified. If the
    /// barrier came first, the topology could show a drive as verified while the census did not have that list yet.
    async fn current_topology(&self) -> RpcResult<Topology> {
        loop {
            let topology = self.peers.cluster.topology();
            self.metadata.read_barrier().await?;
            if self.is_current(&topology) {
                return Ok(topology);
            }
        }
    }

    /// Whether the layout has not changed since a topology was taken.
    fn is_current(&self, topology: &Topology) -> bool {
        Rc::ptr_eq(&topology.layout, &self.peers.cluster.layout())
    }

    /// Returns this node's own member record.
    fn own_member(&self) -> RpcResult<Member> {
        self.member(&self.record.node_id().to_string())
    }

    /// Commits a command under its caller's authority, and returns its outcome. All operations change the metadata
    /// through this function, except those on a bucket, whose authority also includes the version of the bucket's
    /// policy.
    ///
    /// An operation can wait for seconds before it commits, and its caller's key may be changed or revoked in that
    /// time. Apply then returns the command unapplied, as it does for the write of an S3 request. The caller is checked
    /// again, and the command is repeated.
    async fn commit(&self, mut command: CommandKind) -> RpcResult<Outcome> {
        let Some(authorise) = &self.authorise else {
            return match self.commit_once(command).await? {
                Outcome::TooManyChanges => Err(too_many_changes()),
                outcome => Ok(outcome),
            };
        };

        for _ in 0..ATTEMPTS_MAX {
            self.metadata.read_barrier().await?;
            let authority = authorise().ok_or_else(lost_authority)?;

            // Until the upgrade is complete, apply cannot check the authority, so the check above is the only one.
            if self.metadata.generation() >= ADMIN_AUTHORITY_GENERATION {
                // These commands record no caller.
                command = command.under(Authority {
                    caller: None,
                    ..authority
                });
            }

            match self.commit_once(command).await? {
                Outcome::Stale(returned) => command = *returned,
                Outcome::CredentialsExpired => return Err(lost_authority()),
                Outcome::TooManyChanges => return Err(too_many_changes()),
                outcome => return Ok(outcome),
            }
            self.metadata.wait_for_cores().await?;
        }
        Err(ErrorCode::Unavailable
            .with("your key keeps changing, so the change was not made: try again"))
    }

    /// Commits a command in the name of the running operation's caller.
    async fn commit_once(&self, command: CommandKind) -> raft::Result<Outcome> {
        let is_audited = command.is_audited();
        let outcome = self.metadata.commit_as(&self.actor, command).await?;
        if is_audited && outcome == Outcome::Done {
            self.has_logged_change.set(true);
        }
        Ok(outcome)
    }

    /// Whether the caller of the running operation has access to a node, and not just an S3 credential.
    fn is_called_on_node(&self) -> bool {
        self.level == api::Level::Local
    }

    /// Describes the caller of the running operation for the record of a change.
    fn caller(&self) -> Caller {
        if self.is_called_on_node() {
            return Caller::new(CallerKind::Node, "");
        }

        let authority = self.authorise.as_ref().and_then(|authorise| authorise());
        if let Some(caller) = authority.as_ref().and_then(|it| it.caller.as_deref()) {
            return caller.clone();
        }

        // The root credential has no record.
        let key = authority.as_ref().and_then(|it| it.keys.first());
        Caller::new(CallerKind::Key, key.map_or(ROOT_NAME, |key| &key.name))
    }

    /// Returns a function that checks whether the holder of this public key is still a member.
    fn authorise_member(&self, key: &[u8]) -> level::Authorise {
        let metadata = self.metadata.clone();
        let key = key.to_vec();
        Rc::new(move || {
            let members = metadata.members();
            let is_member = members.iter().any(|member| member.record.admits(&key));
            is_member.then(|| Authority {
                member_key: Some(key.clone()),
                ..Authority::default()
            })
        })
    }

    /// Finds a member by name, number or id. Ignores removed members.
    fn member(&self, text: &str) -> RpcResult<Member> {
        let members = self.metadata.members();
        let current_members = members
            .iter()
            .filter(|member| member.record.state() != MemberState::Removed);
        let member = find_member(text, current_members, |Member { number, record }| {
            (
                &record.name,
                (*number).into(),
                Some(NodeId(record.node_id.to_bytes())),
            )
        });
        member.cloned()
    }
}

/// Returns the error that asks the operator to confirm these consequences.
fn needs_consent(consequences: &str) -> RpcError {
    ErrorCode::FailedPrecondition.with(format!(
        "{consequences}. Nothing was changed: to confirm, pass --yes"
    ))
}

fn lost_authority() -> RpcError {
    ErrorCode::Denied.with(
        "your credential was revoked, has expired or has lost its level during the operation, so \
         the change was not made: use another credential",
    )
}

fn too_many_changes() -> RpcError {
    ErrorCode::Unavailable.with(
        "your key has made more changes than its share of the audit log allows, so the change was \
         not made: try again later, or run `hamster tune --audit-limit` on a node",
    )
}

fn unexpected(outcome: &Outcome) -> RpcError {
    ErrorCode::Internal.with(format!("the command had an unexpected outcome: {outcome}"))
}

impl Handler for Admin {
    async fn authorize(&self, hello: &Hello, key: &[u8]) -> RpcResult<Hello> {
        self.peers.authorize(hello, key).await
    }

    fn adopt(&self, hello: Hello, stream: Stream) {
        self.peers.adopt(hello, stream);
    }

    fn members(&self) -> MemberList {
        self.peers.member_list()
    }

    async fn admit(&self, candidate: Candidate) -> RpcResult<Admission> {
        let actor = Actor {
            route: Route::Join.into(),
            ..Actor::default()
        };
        join::admit(
            &Admin {
                actor,
                ..self.clone()
            },
            candidate,
        )
        .await
    }

    async fn call(
        &self,
        actor: &Actor,
        key: Option<&[u8]>,
        kind: u16,
        body: &[u8],
    ) -> RpcResult<Vec<u8>> {
        // The cluster port has checked that the caller holds a member's key.
        let caller = api::Caller {
            actor,
            level: api::Level::Local,
            authorise: key.map(|key| self.authorise_member(key)),
        };

        let response = if kind == RpcKind::JsonCall as u16 {
            let (operation, request) = encoding::split_json_call(body)?;
            api::dispatch_json(self, caller, operation, request).await?
        } else {
            api::dispatch_protobuf(self, caller, kind, body).await?
        };
        Ok(wire::encode(kind + 1, |out| out.extend(response)))
    }
}

/// Finds the member that `text` identifies by name, number or id. `describe` returns those three
/// for a member.
///
/// # Errors
/// Fails if no member matches, or if the text is the name of one member and the number or id of another.
fn find_member<'a, M>(
    text: &str,
    members: impl IntoIterator<Item = &'a M>,
    describe: impl Fn(&'a M) -> (&'a str, u32, Option<NodeId>),
) -> RpcResult<&'a M> {
    let mut matches = members.into_iter().filter(|member| {
        let (name, number, id) = describe(member);
        let is_id = id.is_some() && text.parse().ok() == id;
        text == name || text.parse() == Ok(number) || is_id
    });

    match (matches.next(), matches.next()) {
        (Some(member), None) => Ok(member),
        (None, _) => Err(ErrorCode::NotFound.with(format!(
            "no member has the name, number or id {text}: `hamster status` lists the members",
            text = quoted(text)
        ))),
        (Some(_), Some(_)) => Err(ErrorCode::InvalidRequest.with(format!(
            "{text} matches two members: give the id that `hamster status --json` shows",
            text = quoted(text)
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_found_by_name_number_or_id_unless_that_is_ambiguous() {
        let members = [("a", 1), ("3", 2), ("c", 3)];
        let find = |text: &str| {
            let found = find_member(text, &members, |&(name, number)| {
                (name, number, Some(NodeId([number as u8; 16])))
            });
            found.map(|member| member.1).map_err(|error| error.code())
        };
        assert_eq!(
            ["a", "2", "c", &NodeId([3; 16]).to_string()].map(find),
            [Ok(1), Ok(2), Ok(3), Ok(3)]
        );
        assert_eq!(find("3"), Err(ErrorCode::InvalidRequest));
        assert_eq!(["d", "4", ""].map(find), [Err(ErrorCode::NotFound); 3]);
    }
}
