//! Rewinds the bucket of the [`history`](super::history) client, and compares the result with its model.
//!
//! - A rewind makes exactly the keys with its prefix equal to its view, whatever a lifecycle rule has done since the
//!   preview.
//! - It never undoes what the client writes after the preview, whether before its start or while it runs.
//! - A rewind that has left keys out holds its view beyond the window, and a second one completes it.

use std::collections::BTreeSet;
use std::time::Duration;

use engine::io::sim::control;
use engine::io::{now, sleep, timeout};
use hamster_node::admin::api::{
    CancelRequest, CancelRewind, RewindReport, RewindRequest, StartRewind,
};
use hamster_node::cluster::ErrorCode;
use raft::limits::OWNERS_MAX;
use raft::state::generation::REWIND_GENERATION;

use super::history::{Client, with_body};
use super::tenants::SKEW;
use super::{NO_CONTENT, OK};
use crate::client::Request;

/// The state that the client reaches just before it starts a rewind.
pub const REWIND_BEGINS: &str = "rewind-begins";

/// The client waits for the end of a window up to this length.
const OUTLASTED_WINDOW_MAX: Duration = Duration::from_secs(10);
/// A rewind whose start got no answer is looked for this many times.
const LOOKS_MAX: usize = 8;
/// This rule expires the keys with the prefix `1/` at once.
const EXPIRING_RULE: &str = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter><Prefix>1/</Prefix></Filter>\
    <Expiration><Date>2001-01-01T00:00:00Z</Date></Expiration></Rule></LifecycleConfiguration>";
/// This rule matches no key, but a rewind cannot know that.
const HALTING_RULE: &str = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter><Prefix>1/unused</Prefix></Filter><Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>";

/// What happens between the preview of a rewind and its end.
#[derive(Clone, Copy, PartialEq)]
enum Interference {
    None,
    Writes,
    Expiry,
    HarmfulSetting,
}

/// A rewind that the client is about to make.
#[derive(Clone, Copy)]
struct Plan {
    /// The index of the checkpoint to restore.
    checkpoint: usize,
    prefix: &'static str,
    keeps_new: bool,
    interference: Interference,
    /// Whether the cluster is known to have the generation from which a rewind holds its view and shares blobs.
    has_generation: bool,
    /// Whether an earlier rewind holds the view.
    is_held: bool,
}

/// Rewinds the bucket to a checkpoint, perhaps several times. Returns `None` if the bucket may still change unobserved.
pub(super) async fn rewind(client: &mut Client, checkpoint: usize) -> Option<()> {
    let has_generation = client.tenants.generation() >= REWIND_GENERATION;
    let random = &mut client.random;
    let mut plan = Plan {
        checkpoint,
        prefix: ["", "", "1/"][random.index(3)],
        keeps_new: has_generation && random.one_in(4),
        interference: match random.below(8) {
            0..3 => Interference::Writes,
            3 if has_generation => Interference::Expiry,
            4 if has_generation => Interference::HarmfulSetting,
            _ => Interference::None,
        },
        has_generation,
        is_held: false,
    };
    let Some(report) = plan.execute(client).await? else {
        return Some(());
    };

    plan.interference = Interference::None;
    if has_generation && (report.is_halted || report.skipped + report.failed > 0) {
        plan.is_held = true;
        return plan.complete_later(client).await;
    }

    // Each repetition gives the same blobs another owner, until the bytes must be copied.
    if client.window > OUTLASTED_WINDOW_MAX && client.random.one_in(6) {
        for _ in 0..OWNERS_MAX {
            client.delete_all(plan.prefix).await;
            plan.execute(client).await?;
        }
    }
    Some(())
}

impl Plan {
    /// Lets the window pass the view of an incomplete rewind, and then repeats the rewind or gives the view up.
    async fn complete_later(self, client: &mut Client) -> Option<()> {
        if client.window <= OUTLASTED_WINDOW_MAX {
            let end = client.checkpoints[self.checkpoint].began + client.window + 2 * SKEW;
            sleep(end - now().min(end)).await;
        }
        client.check_view(self.checkpoint, true).await;

        if !client.random.one_in(4) {
            return self.execute(client).await.map(drop);
        }
        let request = CancelRequest {
            name: client.bucket.clone(),
            gives_up: true,
        };
        let cancelled = client.tenants.admin::<CancelRewind>(&request).await;
        cancelled.ok().map(drop)
    }

    /// Makes the rewind, and checks its result. Returns `Some(None)` if it has not started.
    async fn execute(self, client: &mut Client) -> Option<Option<RewindReport>> {
        // This checkpoint stands for the preview.
        let Some(preview) = client.add_checkpoint().await else {
            return Some(None);
        };
        client.checkpoints[preview].has_gap = true;
        let request = RewindRequest {
            bucket: client.bucket.clone(),
            to_s: client.checkpoints[self.checkpoint].second,
            since_s: Some(client.checkpoints[preview].second),
            prefix: self.prefix.to_owned(),
            keeps_new: self.keeps_new,
            ..RewindRequest::default()
        };

        let mut written = BTreeSet::new();
        match self.interference {
            Interference::Writes => write_some(client, &mut written).await,
            Interference::Expiry => expire_some(client).await?,
            Interference::None | Interference::HarmfulSetting => {}
        }
        if !self.start(client, &request).await? {
            return Some(None);
        }
        match self.interference {
            Interference::Writes => write_some(client, &mut written).await,
            Interference::HarmfulSetting => set_rule(client, HALTING_RULE).await?,
            Interference::None | Interference::Expiry => {}
        }

        let report = wait_for_end(client, &request).await?;
        if self.interference == Interference::HarmfulSetting {
            remove_rule(client).await?;
        }
        self.check_report(client, &report, &written);
        self.check_keys(client, &report, &written).await;
        Some(Some(report))
    }

    /// Returns whether the rewind has started; `None` if it may start at any later time.
    async fn start(self, client: &mut Client, request: &RewindRequest) -> Option<bool> {
        // A request that cannot be delivered would cost the bucket too.
        while client.history().await.is_none() {
            client.tenants.pause(500).await.then_some(())?;
        }

        control::reach(REWIND_BEGINS);
        let Err(error) = client.tenants.admin::<StartRewind>(request).await else {
            return Some(true);
        };
        if error.code() == ErrorCode::FailedPrecondition {
            if client.must_have_view(self.checkpoint, self.is_held) && !client.was_suspended {
                client.violation(&format!("{request:?} is refused: {error}"));
            }
            return Some(false);
        }

        for _ in 0..LOOKS_MAX {
            client.tenants.pause(1000).await.then_some(())?;
            if latest(client, request).await.is_some() {
                return Some(true);
            }
        }
        None
    }

    fn check_report(self, client: &Client, report: &RewindReport, written: &BTreeSet<String>) {
        // Before its generation, a rewind takes its own changes for a client's if it passes a key again.
        let may_skip = !self.has_generation || !written.is_empty() || !client.abandoned.is_empty();
        let may_fail = client.was_suspended || control::reach_count("rewind-copies-bytes") > 0;
        let may_halt = self.interference == Interference::HarmfulSetting;

        if (report.skipped > 0 && !may_skip)
            || (report.failed > 0 && !may_fail && self.has_generation)
            || (report.is_halted && !may_halt)
        {
            client.violation(&format!("nothing explains {report:?}"));
        }
    }

    /// Reads all keys into the model, and compares them with what the rewind had to do.
    async fn check_keys(
        self,
        client: &mut Client,
        report: &RewindReport,
        written: &BTreeSet<String>,
    ) {
        let view = client.checkpoints[self.checkpoint].states[0].clone();
        let is_complete = !report.is_halted && report.failed == 0;

        for key in client.keys.clone() {
            let before = client.objects.get(&key).cloned();
            let is_kept = !key.starts_with(self.prefix)
                || written.contains(&key)
                || (self.keeps_new && !view.contains_key(&key));
            let expected = if is_kept {
                before.as_ref()
            } else {
                view.get(&key)
            };

            client.observe(&key).await;
            let found = client.objects.get(&key);
            let is_right = found == expected || (!is_complete && found == before.as_ref());
            if !is_right && !client.abandoned.contains(&key) {
                client.violation(&format!(
                    "after {report:?}, {key} has {found:?} instead of {expected:?}"
                ));
            }
        }
    }
}

/// Returns the report of the rewind that `request` describes, if that is the bucket's latest.
async fn latest(client: &Client, request: &RewindRequest) -> Option<RewindReport> {
    let report = client.history().await?.rewind?;
    (Some(report.started_s) == request.since_s).then_some(report)
}

async fn wait_for_end(client: &Client, request: &RewindRequest) -> Option<RewindReport> {
    while client.tenants.pause(500).await {
        let report = latest(client, request).await;
        if let Some(report) = report.filter(|report| !report.is_running) {
            return Some(report);
        }
    }
    None
}

/// Writes new objects to a few keys, at about the time when the job begins. Adds the keys to `written`.
async fn write_some(client: &mut Client, written: &mut BTreeSet<String>) {
    for _ in 0..1 + client.random.index(2) {
        let longest = Duration::from_millis(client.random.below(600));
        let _ = timeout(longest, control::reached("rewind-shares-blobs")).await;

        let key = client.any_key();
        let request = with_body(Request::new("PUT", client.path(&key)), client.body(100));
        if client.send_change(&key, &request).await {
            written.insert(key);
        }
    }
}

/// Lets a lifecycle rule expire some keys, and removes the rule again.
async fn expire_some(client: &mut Client) -> Option<()> {
    set_rule(client, EXPIRING_RULE).await?;
    let _ = timeout(2 * SKEW, control::reached("version-expired")).await;
    client.tenants.pause(200).await;
    remove_rule(client).await?;

    for key in client.keys.clone() {
        client.observe(&key).await;
    }
    Some(())
}

async fn set_rule(client: &Client, rule: &str) -> Option<()> {
    let request = Request::new("PUT", format!("/{}", client.bucket)).query("lifecycle", "");
    let request = with_body(request, rule).with_md5();
    client.call(&request, &[OK]).await.map(drop)
}

async fn remove_rule(client: &Client) -> Option<()> {
    let request = Request::new("DELETE", format!("/{}", client.bucket)).query("lifecycle", "");
    client.call(&request, &[NO_CONTENT]).await.map(drop)
}
