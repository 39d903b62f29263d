//! Applies changes to the cluster's settings, and saves the progress of scrubs.

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::command::{ChangeSettings, Outcome, SaveScrub, TopologyRefusal};
use crate::state::kv::Reader;
use crate::state::record::{Record, SettingsRecord};
use crate::state::{key, read};

impl<R: Reader> Transaction<'_, R> {
    pub(crate) fn change_settings(
        &mut self,
        command: ChangeSettings,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let old = read::settings(&self.rows)?;
        let layout = &self.applier.derived.layout;
        let mut new = SettingsRecord {
            repair_rate: command.repair_rate.unwrap_or(old.repair_rate),
            out_delay_ms: command.out_delay_ms.unwrap_or(old.out_delay_ms),
            scrub_interval_ms: command.scrub_interval_ms.unwrap_or(old.scrub_interval_ms),
            scrub_bytes_per_second: command.scrub_rate.unwrap_or(old.scrub_bytes_per_second),
            backup_interval_ms: command.backup_interval_ms.unwrap_or(old.backup_interval_ms),
            acls_by_default: command.acls_by_default.unwrap_or(old.acls_by_default),
            change_log_events: command.change_log_limit.unwrap_or(old.change_log_events),
            is_recovering: old.is_recovering && !command.end_recovery,
            ..old
        };
        if let Some(cors) = command.default_cors {
            new.default_cors = Some(cors).filter(|cors| !cors.rules.is_empty());
        }
        if let Some(profile) = command.profile {
            new.kept_profile = None;
            new.profile = (profile.k > 0).then_some(profile);
            if new.profile.is_some()
                && !profile
                    .profile()
                    .is_some_and(|profile| layout.allows(profile))
            {
                return Ok(Outcome::TopologyRefused(TopologyRefusal::ProfileDoesNotFit));
            }
        }
        if let Some(optimize) = command.optimize {
            new.optimize_to = optimize.then(|| layout.profile().into());
        }
        if command.end_optimize.is_some() && command.end_optimize == new.optimize_to {
            new.optimize_to = None;
        }
        if let Some(scrub) = command.scrub {
            if scrub {
                new.scrub_request += 1;
            }
            new.is_scrub_cancelled = !scrub;
        }
        self.rows.put(key::SETTINGS.to_vec(), new.to_row());
        self.reload_layout()?;
        changes.push(Change::Settings(new));
        Ok(Outcome::Done)
    }

    pub(crate) fn save_scrub(&mut self, command: &SaveScrub) -> Outcome {
        let Ok(node) = u16::try_from(command.node) else {
            return Outcome::InvalidRecord;
        };
        self.rows.put(key::scrub(node), command.progress.to_row());
        Outcome::Done
    }
}
