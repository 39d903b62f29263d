//! Applies the commands with which nodes claim consumers and save their progress, and with which operators steer them.

use crate::Result;
use crate::limits::DEFERRED_PER_SAVE;
use crate::state::apply::Transaction;
use crate::state::command::{ClaimConsumer, Outcome, SaveConsumer, SteerConsumer, Steering};
use crate::state::key;
use crate::state::kv::Reader;
use crate::state::read;
use crate::state::record::{
    ConsumerRecord, DeferredRecord, DeferredState, Record, Verification, VerificationPhase,
};

impl ConsumerRecord {
    /// Cancels the owner's claim, so that the owner's next save cannot overwrite a change to the progress.
    pub(super) fn release(&mut self) {
        self.owner = None;
        self.revision += 1;
    }

    fn count_mut(&mut self, state: DeferredState) -> &mut u64 {
        match state {
            DeferredState::Waiting => &mut self.waiting,
            DeferredState::Failed => &mut self.failed,
        }
    }
}

impl<R: Reader> Transaction<'_, R> {
    pub(crate) fn claim_consumer(&mut self, command: &ClaimConsumer) -> Result<Outcome> {
        let consumer = self.record::<ConsumerRecord>(&key::consumer(command.id))?;
        let Some(mut consumer) = consumer.filter(|found| found.revision == command.revision) else {
            return Ok(Outcome::RecordChanged);
        };
        engine::reach!("consumer-taken-over", consumer.owner.is_some());
        consumer.owner = Some(command.owner);
        consumer.revision += 1;
        self.put_consumer(&consumer);
        Ok(Outcome::Done)
    }

    pub(crate) fn save_consumer(&mut self, command: SaveConsumer) -> Result<Outcome> {
        let consumer = self.record::<ConsumerRecord>(&key::consumer(command.id))?;
        let Some(mut consumer) = consumer.filter(|found| found.owner == Some(command.owner)) else {
            engine::reach!("save-of-a-former-owner");
            return Ok(Outcome::RecordChanged);
        };

        let mut versions = command.deferred.iter().chain(&command.resolved);
        let is_valid = command.deferred.len() + command.resolved.len() <= DEFERRED_PER_SAVE
            && versions.all(|version| version.check().is_ok())
            && command.progress.cursor <= self.change_log(&consumer.bucket)?.last;
        if !is_valid {
            return Ok(Outcome::InvalidRecord);
        }

        for resolved in &command.resolved {
            self.resolve_deferred(&mut consumer, resolved)?;
        }
        for deferred in command.deferred {
            self.defer(&mut consumer, deferred)?;
        }

        consumer.progress = command.progress;
        consumer.revision += 1;
        self.put_consumer(&consumer);
        Ok(Outcome::Done)
    }

    /// Deletes the row of a deferred version, unless the version has changed again.
    fn resolve_deferred(
        &mut self,
        consumer: &mut ConsumerRecord,
        resolved: &DeferredRecord,
    ) -> Result<()> {
        let row = key::deferred(consumer.id, resolved);
        let stored = self.record::<DeferredRecord>(&row)?;
        if stored.is_some_and(|stored| stored.sequence <= resolved.sequence) {
            self.rows.delete(row);
            let count = consumer.count_mut(resolved.state());
            *count = count.saturating_sub(1);
        }
        Ok(())
    }

    /// Writes the row of a deferred version. If the row exists, it keeps the earlier `since_ms`. It is left unchanged
    /// if it describes a later change.
    fn defer(&mut self, consumer: &mut ConsumerRecord, mut new: DeferredRecord) -> Result<()> {
        let row = key::deferred(consumer.id, &new);
        match self.record::<DeferredRecord>(&row)? {
            Some(stored) if stored.sequence > new.sequence => return Ok(()),
            Some(stored) => new.since_ms = new.since_ms.min(stored.since_ms),
            None => *consumer.count_mut(new.state()) += 1,
        }
        self.rows.put(row, new.to_row());
        Ok(())
    }

    pub(crate) fn steer_consumer(&mut self, command: &SteerConsumer) -> Result<Outcome> {
        let steering =
            Steering::try_from(command.steering).map_err(|_| crate::Error::later_version())?;
        let Some(mut consumer) = self.record::<ConsumerRecord>(&key::consumer(command.id))? else {
            return Ok(Outcome::RecordChanged);
        };

        let last = self.change_log(&consumer.bucket)?.last;
        let is_replicating = consumer.rule.is_some() && consumer.end.is_none();
        let progress = &mut consumer.progress;
        let is_verifying = progress
            .verification
            .as_ref()
            .is_some_and(|verification| verification.phase() != VerificationPhase::Done);

        match steering {
            Steering::Acknowledge => {
                progress.missed = 0;
                if let Some(loss) = &mut progress.loss {
                    loss.acknowledged_ms.get_or_insert(self.now_ms);
                }
                consumer.epoch = read::settings(&self.rows)?.epoch;
            }
            Steering::Discard if consumer.rule.is_none() => {
                if consumer.failed > 0 {
                    consumer.discarded = last;
                }
                progress.cursor = last;
                progress.outage = None;
            }
            Steering::Verify if is_verifying => {
                progress.verification = progress.verification.take().map(|running| Verification {
                    until: last,
                    ..running
                });
            }
            Steering::Verify if is_replicating => {
                progress.verification = Some(Verification {
                    started_ms: self.now_ms,
                    until: last,
                    ..Verification::default()
                });
            }
            Steering::CancelVerification if is_verifying => progress.verification = None,
            Steering::CancelVerification => return Ok(Outcome::Done),
            Steering::Discard | Steering::Verify => return Ok(Outcome::RecordChanged),
        }

        consumer.release();
        self.put_consumer(&consumer);
        Ok(Outcome::Done)
    }
}
