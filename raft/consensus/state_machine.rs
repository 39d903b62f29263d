//! openraft's state machine, backed by the apply thread.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;

use futures_lite::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::{OptionalSend, RaftSnapshotBuilder};

use super::applied_state::AppliedState;
use super::recovery::mirrors::Mirrors;
use super::recovery::rebuild::{Rebuilder, next_index};
use super::types::{LogId, StoredMembership, TypeConfig};
use crate::consensus::snapshot::Source;

/// The contents of a snapshot.
pub struct SnapshotData {
    /// The rows, if received from another node. A local snapshot is the store itself, which is exported only when it is
    /// sent.
    rows: Option<Source>,
}

impl SnapshotData {
    /// Wraps rows received from another node.
    pub fn received(rows: Source) -> SnapshotData {
        SnapshotData { rows: Some(rows) }
    }
}

/// The state machine; clones share the apply thread.
#[derive(Clone)]
pub struct StateMachine {
    rebuilder: Rc<Rebuilder>,
    mirrors: Rc<Mirrors>,
    /// The applied state, as last reported to this core.
    applied: Rc<RefCell<AppliedState>>,
    /// The applied state that is durable in the store.
    persisted: Rc<RefCell<AppliedState>>,
}

impl StateMachine {
    /// Creates the state machine for a store in which `state` is durable.
    pub fn new(
        rebuilder: Rc<Rebuilder>,
        mirrors: Rc<Mirrors>,
        state: AppliedState,
    ) -> StateMachine {
        let persisted = Rc::new(RefCell::new(state.clone()));
        StateMachine {
            rebuilder,
            mirrors,
            applied: Rc::new(RefCell::new(state)),
            persisted,
        }
    }

    /// Persists the store, and returns the applied state that is now durable. This never fails, because a full or
    /// damaged store must not stop Raft.
    async fn persist(&self) -> AppliedState {
        match self.rebuilder.applier.persist().await {
            Ok(state) if state.last > self.persisted.borrow().last => {
                *self.persisted.borrow_mut() = state
            }
            Ok(_) => {}
            // The disk monitor or the rebuild reports the cause.
            Err(error) => tracing::debug!(%error, "cannot persist the metadata store"),
        }
        self.persisted.borrow().clone()
    }

    /// Rebuilds the store after apply has failed, and then applies the remaining entries up to `last`. A second failure
    /// stops the node.
    async fn apply_again(&self, last: LogId) -> io::Result<()> {
        let Rebuilder { wal, applier, .. } = &*self.rebuilder;
        let _healed = self.rebuilder.heal().await.map_err(io::Error::other)?;
        let applied = applier.applied().await.map_err(io::Error::other)?;
        let entries = wal.read(next_index(applied.last), last.index + 1).await?;
        applier.apply(entries).await.map_err(io::Error::other)
    }
}

fn local_snapshot(state: AppliedState) -> SnapshotOf<TypeConfig, SnapshotData> {
    let meta = SnapshotMetaOf::<TypeConfig> {
        last_log_id: state.last,
        last_membership: state.membership,
    };
    SnapshotOf::<TypeConfig, SnapshotData> {
        meta,
        snapshot: SnapshotData { rows: None },
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, SnapshotData>> {
        engine::reach!("snapshot");
        Ok(local_snapshot(self.persist().await))
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = StateMachine;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let state = self.applied.borrow();
        Ok((state.last, state.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut batch = Vec::new();
        let mut responders = Vec::new();
        while let Some(item) = Pin::new(&mut entries).next().await {
            let (entry, responder) = item?;
            batch.push(entry);
            if let Some(responder) = responder {
                responders.push(responder);
            }
        }

        let Some(last) = batch.last().map(|entry| entry.log_id) else {
            return Ok(());
        };
        let membership = batch.iter().rev().find_map(|entry| match &entry.payload {
            super::types::Payload::Membership(new) => {
                Some(StoredMembership::new(Some(entry.log_id), new.clone()))
            }
            _ => None,
        });

        // The only voter must not apply an entry until its current mirrors have it.
        self.mirrors.wait_for(last.index).await;
        match self.rebuilder.applier.apply(batch).await {
            Err(crate::Error::Unavailable(_) | crate::Error::Corrupt { .. }) => {
                Box::pin(self.apply_again(last)).await?;
            }
            result => result.map_err(io::Error::other)?,
        }

        {
            let mut state = self.applied.borrow_mut();
            state.last = Some(last);
            if let Some(membership) = membership {
                state.membership = membership;
            }
        }

        for responder in responders {
            responder.send(());
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> StateMachine {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let Some(source) = snapshot.rows else {
            return Ok(());
        };

        let state = AppliedState {
            last: meta.last_log_id,
            membership: meta.last_membership.clone(),
        };

        // Rebuild the store if it is damaged, and prevent another rebuild during the installation.
        let _healed = self.rebuilder.heal().await.map_err(io::Error::other)?;
        let installed = self.rebuilder.applier.install(source, state).await;
        let state = installed.map_err(io::Error::other)?;

        self.applied.replace(state.clone());
        self.persisted.replace(state);
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<TypeConfig, SnapshotData>>> {
        let state = self.persisted.borrow().clone();
        Ok(state.last.is_some().then(|| local_snapshot(state)))
    }
}
