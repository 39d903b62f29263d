//! Keeps this node's identity files current. The job takes the node through each [phase](CaPhase) of a CA rotation.
//! Each attempt to introduce a new CA is a *round*. The job also saves the member list, which lets the node find and
//! verify its peers if it loses its metadata.
//!
//! Each change is durable and in use before the node reports it to the cluster, and can safely be repeated after a
//! crash.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use raft::state::command::{CaStep, ChangeCa, CommandKind};
use raft::state::read;
use raft::state::record::{CaPhase, CaRecord};
use zeroize::Zeroizing;

use super::{Context, Job, JobError, Next, blocking};
use crate::cluster::dialler::Dialler;
use crate::cluster::tls::ClusterKeys;
use crate::cluster::{RpcKind, encode};
use crate::identity::{Ca, Identity, NodeRecord};
use crate::telemetry::stats::JobProgress;

/// The time limit of writing the files.
const SAVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The job. It runs on core 0.
pub struct IdentityUpdater {
    /// The core.
    pub context: Context,
    /// This node's part of the Raft group.
    pub group: raft::Node,
    /// The identity.
    pub keys: Arc<ClusterKeys>,
    /// Calls the other members.
    pub dialler: Rc<Dialler>,
    /// The state of the rotation at the last step, for `status`.
    pub seen: Rc<RefCell<CaRecord>>,
}

impl IdentityUpdater {
    async fn update(
        &self,
        change: impl FnOnce(&Identity) -> crate::error::Result<Identity> + Send + 'static,
    ) -> Result<(), JobError> {
        let keys = self.keys.clone();
        blocking(SAVE_TIMEOUT, move || keys.update(change)).await
    }

    /// Commits a step of the rotation. If apply rejects it, the rotation has changed in the meantime, and the job's
    /// next step sees the new state.
    async fn commit(&self, round: u32, step: CaStep) -> Result<Next, JobError> {
        let change = ChangeCa {
            step: Some(step),
            round,
            node: self.context.cluster.number().into(),
        };
        self.context
            .metadata
            .commit(CommandKind::ChangeCa(change))
            .await?;
        Ok(Next::Continue)
    }

    /// Generates the CA of the next round. The CA's key is saved durably before any other member learns of the CA.
    async fn introduce_ca(&self, state: &CaRecord) -> Result<Next, JobError> {
        let new = Ca::generate(self.keys.identity().record.cluster_id())?;
        let certificate = new.certificate.clone();
        self.update(move |identity| Ok(identity.with_next(&new)))
            .await?;
        self.commit(state.round + 1, CaStep::Introduce(certificate))
            .await
    }

    /// Returns the CA of the current round. If this node does not have the CA's key, it asks the other members for the
    /// key.
    async fn fetch_ca(&self, state: &CaRecord) -> Option<Ca> {
        if let Some(ca) = self.keys.identity().ca_of(&state.certificate) {
            return Some(ca);
        }

        let Context {
            metadata, cluster, ..
        } = &self.context;
        let request = encode(RpcKind::GetCaKey, &state.certificate);
        let members = metadata.members();

        for member in members.iter() {
            if member.number == cluster.number() || !cluster.is_reachable(member.number) {
                continue;
            }

            let key = self
                .dialler
                .call(&member.record, &request, RpcKind::CaKey as u16)
                .await;
            match key.map(|key: String| Ca::new(&state.certificate, &Zeroizing::new(key))) {
                Ok(Ok(ca)) => return Some(ca),
                Ok(Err(_)) => {
                    tracing::warn!("{} sent the wrong key for the new CA", member.record.name)
                }
                Err(error) => {
                    tracing::debug!(
                        "cannot get the new CA's key from {}: {error}",
                        member.record.name
                    )
                }
            }
        }
        None
    }
}

impl Job for IdentityUpdater {
    const NAME: &'static str = "identity";

    async fn step(&mut self, _: &Arc<JobProgress>) -> Result<Next, JobError> {
        let metadata = &self.context.metadata;
        let own_number = u32::from(self.context.cluster.number());

        // Keep the member list in the identity files current.
        let members = NodeRecord::known_members(metadata.members().iter());
        if members != self.keys.identity().record.members {
            self.update(move |old| {
                let record = NodeRecord {
                    members,
                    ..old.record.clone()
                };
                Ok(Identity {
                    record,
                    ..old.clone()
                })
            })
            .await?;
        }

        let mut state = metadata.read_applied(|rows| read::ca(rows)).await?;
        self.seen.replace(state.clone());
        if !state.is_requested {
            return Ok(Next::Idle);
        }

        // Act only on the latest state. A failed read barrier is not an error of this job, because `status` reports a
        // lost quorum.
        if metadata.read_barrier().await.is_err() {
            return Ok(Next::Wait);
        }
        state = metadata.read_applied(|rows| read::ca(rows)).await?;

        let phase = state.phase();
        if phase == CaPhase::Idle && state.is_requested && self.group.is_leader() {
            return self.introduce_ca(&state).await;
        }
        if phase == CaPhase::Idle || state.done.contains(&own_number) {
            return Ok(Next::Wait);
        }

        match self.fetch_ca(&state).await {
            Some(new) => {
                self.update(move |identity| identity.after(phase, &new))
                    .await?
            }

            // This node created the CA, but no reachable member has the key, so it begins a new round.
            None if phase == CaPhase::Trust && state.creator == own_number => {
                return self.introduce_ca(&state).await;
            }
            None => return Ok(Next::Wait),
        }

        engine::reach!("ca-phase-completed");
        tracing::info!(
            round = state.round,
            phase = phase.name(),
            "this node has completed a phase of the CA's rotation"
        );
        self.commit(state.round, CaStep::Complete(phase.into()))
            .await
    }
}
