//! Keeps the keys of `mc admin` in step with the named policies, and each service account in step with its user. To
//! *translate* is to compute a key's permissions from its MinIO policies.
//!
//! - A service account is stored only if its user has not changed since the account was derived from the user. An
//!   account that is created or edited during a change of its user therefore either has the new limits, or already
//!   exists when that change commits.
//! - After a change of a user, its accounts are updated until none is outdated. Nothing that an account contains can
//!   prevent the change of its user.
//! - If an operation is interrupted, repeating it completes it. The leader also completes it within [`CHECK_INTERVAL`].
//! - A key whose policies have not changed keeps its rights, even if this version cannot translate them.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use engine::io::sleep;
use raft::state::audit::Actor;
use raft::state::command::{AccessVersion, Authority};
use raft::state::generation::SELF_SERVICE_GENERATION;
use raft::state::record::{KeyRecord, MinioAccount, MinioPolicies};
use s3::iam::policy::{Holder, Policy};

use super::{
    accounts_of, is_account, is_self_made, is_user, lockout, parent_key, policies_of,
    read_policies, user_of,
};
use crate::admin::keys::{self, invalid};
use crate::admin::{ATTEMPTS_MAX, Admin};
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::jobs::blocking;
use crate::minio::accounts::{self, CONSOLE_ADMIN, Policies};

/// The time limit of translating the policies of [`BATCH_KEYS`] keys.
const TRANSLATION_TIMEOUT: Duration = Duration::from_secs(10);
const BATCH_KEYS: usize = 20;
/// The number of keys that are stored or deleted at the same time.
pub(super) const CONCURRENT_COMMITS: usize = 32;
/// The pause between two searches for outdated keys.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The policy of a service account whose rights cannot be translated.
const NO_RIGHTS: &str =
    r#"{"Statement":[{"Effect":"Deny","Action":["s3:*","sts:AssumeRole"],"Resource":"*"}]}"#;

/// Whether the running operation has changed the policies from which keys derive their rights. A key stored by an
/// earlier version has no hash of those policies, so the change cannot be detected from the key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sources {
    Changed,
    Same,
}

impl Sources {
    pub(super) fn new(has_changed: bool) -> Sources {
        if has_changed {
            Sources::Changed
        } else {
            Sources::Same
        }
    }
}

/// A key that is about to be stored.
pub(super) struct Draft {
    old: Option<Arc<KeyRecord>>,
    pub(super) new: KeyRecord,
    /// The user of a service account; `None` for an account of root, and for a user.
    user: Option<Arc<KeyRecord>>,
    /// How the key's rights differ from those that it would have in MinIO.
    differences: Vec<String>,
    /// Why the key's new rights cannot be translated into a policy. In that case a user keeps its previous rights, and
    /// a service account has no rights.
    refusal: Option<RpcError>,
}

impl Draft {
    /// Creates a draft. For a service account, `user` is its user, whose state and expiry limit those of the account.
    pub(super) fn new(
        admin: &Admin,
        old: Option<Arc<KeyRecord>>,
        mut new: KeyRecord,
        user: Option<Arc<KeyRecord>>,
    ) -> Draft {
        if let Some(user) = &user {
            lockout::follow_user(&mut new, user);
        }
        fit_generation(admin, &mut new);

        Draft {
            old,
            new,
            user,
            differences: Vec::new(),
            refusal: None,
        }
    }

    /// Translates the key's policies into its permissions, or fails if they cannot be translated.
    pub(super) async fn translated(self, admin: &Admin, sources: Sources) -> RpcResult<Draft> {
        let policies = read_policies(admin).await?;
        let mut drafts = translate(admin, vec![self], &policies, sources).await?;

        let mut draft = drafts.swap_remove(0);
        draft.refusal.take().map_or(Ok(draft), Err)
    }

    pub(super) fn is_change(&self) -> bool {
        self.old.as_deref() != Some(&self.new)
    }

    /// Stores the key, or fails if it or its user has changed meanwhile.
    pub(super) async fn commit(&self, admin: &Admin) -> RpcResult<()> {
        if !self.is_change() || self.try_commit(admin).await? {
            return Ok(());
        }
        Err(ErrorCode::Unavailable.with(format!(
            "another command has changed the key {} or its user, so nothing was done: try again",
            self.new.name
        )))
    }

    /// Stores the key. Returns false if it or its user has changed meanwhile.
    async fn try_commit(&self, admin: &Admin) -> RpcResult<bool> {
        let key = &self.new.name;
        let guarded = match &self.user {
            Some(user) => while_unchanged(admin, user.clone()),
            None => admin.clone(),
        };

        if let Err(error) =
            keys::change_key(&guarded, key, self.old.as_deref(), Some(&self.new)).await
        {
            // After `Unavailable`, the command may still have taken effect.
            if error.code() == ErrorCode::Unavailable {
                return Err(error);
            }

            // Distinguish a conflict from other errors by checking whether the key and its user are unchanged.
            keys::catch_up(admin).await?;
            let mut sources = self.old.iter().chain(&self.user);
            let is_current =
                |it: &Arc<KeyRecord>| admin.metadata.keys().named(&it.name).as_ref() == Some(it);
            return if sources.all(is_current) {
                Err(error)
            } else {
                Ok(false)
            };
        }

        for difference in &self.differences {
            tracing::warn!(key, difference, "a key's rights differ from those at MinIO");
        }
        Ok(true)
    }

    fn grant(&mut self, policies: &Policies, sources: Sources) {
        let built_in;
        let (attached, policies) = match &self.user {
            Some(user) => (policies_of(user).to_vec(), policies),
            None if is_account(&self.new) => {
                // No stored policy changes what the root credentials may do.
                built_in = accounts::with_built_in(MinioPolicies::default());
                (vec![CONSOLE_ADMIN.to_owned()], &built_in)
            }
            None => (policies_of(&self.new).to_vec(), policies),
        };

        let hash = accounts::sources_hash(&self.new, &attached, policies);
        let stored = self.old.as_ref().and_then(|old| old.minio.as_ref());
        let is_unchanged = stored.is_some_and(|it| {
            it.sources_hash == hash || (it.sources_hash == 0 && sources == Sources::Same)
        });
        let rights_before = (self.new.is_admin, self.new.policy.clone());

        let granted = accounts::grant(&mut self.new, &attached, policies);
        let checked = granted.and_then(|differences| {
            if !self.new.policy.is_empty() {
                Policy::parse(&self.new.policy, Holder::Key).map_err(|why| why.to_string())?;
            }
            Ok(differences)
        });
        if let Some(account) = &mut self.new.minio {
            account.sources_hash = hash;
            account.is_untranslated = checked.is_err();
        }

        match checked {
            Ok(differences) => self.differences = differences,
            Err(_) if is_unchanged => (self.new.is_admin, self.new.policy) = rights_before,
            Err(why) => {
                let name = &self.new.name;
                self.refusal = Some(invalid(format!("cannot give {name} these rights: {why}")));
                (self.new.is_admin, self.new.policy) = if is_account(&self.new) {
                    (false, NO_RIGHTS.to_owned())
                } else {
                    rights_before
                };
            }
        }
    }
}

/// Returns a warning if a key does not have the rights that its policies state.
pub(in crate::admin) fn untranslated(key: &KeyRecord) -> Option<String> {
    key.minio.as_ref().filter(|it| it.is_untranslated)?;
    let consequence = if key.policy == NO_RIGHTS {
        "has lost all rights"
    } else {
        "keeps an earlier translation, which may be missing a Deny"
    };
    Some(format!(
        "the key {} {consequence}, because its policies from `mc admin` cannot be translated, for \
         example because they are too long: shorten or simplify them",
        key.name
    ))
}

/// Removes the fields that nodes of an earlier version cannot store.
pub(super) fn fit_generation(admin: &Admin, key: &mut KeyRecord) {
    if admin.metadata.generation() < SELF_SERVICE_GENERATION {
        key.minio = key.minio.as_ref().map(MinioAccount::before_self_service);
    }
}

/// Returns an `admin` whose commands take effect only while this key is unchanged.
fn while_unchanged(admin: &Admin, key: Arc<KeyRecord>) -> Admin {
    let authorise_caller = admin.authorise.clone();
    let table = admin.metadata.keys().clone();

    let authorise = move || {
        let mut authority = match &authorise_caller {
            Some(authorise) => authorise()?,
            None => Authority::default(),
        };
        authority.keys.push(AccessVersion {
            name: key.name.clone(),
            version: key.access_version,
        });
        (table.named(&key.name)? == key).then_some(authority)
    };
    Admin {
        authorise: Some(Rc::new(authorise)),
        ..admin.clone()
    }
}

/// Returns an `admin` that completes an already recorded change in the name of the cluster. The caller cannot be used
/// for this: the change may have locked the caller out, and can affect more keys than the caller's share of the audit
/// log allows. Only an administrator's change can make other users' keys outdated.
fn completing(admin: &Admin) -> Admin {
    Admin {
        authorise: None,
        actor: Actor::default(),
        has_logged_change: Rc::default(),
        ..admin.clone()
    }
}

/// Runs the futures concurrently, and returns their results in any order. Unlike spawned tasks, the futures are
/// cancelled together with the operation.
pub(super) async fn run_concurrently<F: Future>(
    futures: impl Iterator<Item = F>,
) -> Vec<F::Output> {
    let mut running = Vec::from_iter(futures.map(Box::pin));
    let mut results = Vec::new();

    poll_fn(|context| {
        running.retain_mut(|future| match future.as_mut().poll(context) {
            Poll::Ready(result) => {
                results.push(result);
                false
            }
            Poll::Pending => true,
        });
        if running.is_empty() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
    results
}

/// Translates the permissions of each draft. Translation can be slow, so it runs on a blocking thread.
async fn translate(
    admin: &Admin,
    mut drafts: Vec<Draft>,
    policies: &Policies,
    sources: Sources,
) -> RpcResult<Vec<Draft>> {
    let mut translated = Vec::new();
    while !drafts.is_empty() {
        let mut batch = drafts.split_off(drafts.len().saturating_sub(BATCH_KEYS));
        let policies = policies.clone();
        let translate_batch = move || {
            for draft in &mut batch {
                draft.grant(&policies, sources);
            }
            Ok(batch)
        };

        let batch = blocking(TRANSLATION_TIMEOUT, translate_batch).await;
        translated.extend(batch.map_err(|why| {
            ErrorCode::Unavailable.with(format!("cannot translate the policies ({why}): try again"))
        })?);
    }

    for draft in &mut translated {
        fit_generation(admin, &mut draft.new);
    }
    Ok(translated)
}

fn user_drafts(admin: &Admin, is_selected: &impl Fn(&KeyRecord) -> bool) -> Vec<Draft> {
    let mut users = admin.metadata.keys().all();
    users.retain(|key| is_user(key) && key.minio.is_some() && is_selected(key));

    let draft =
        |user: &Arc<KeyRecord>| Draft::new(admin, Some(user.clone()), KeyRecord::clone(user), None);
    users.iter().map(draft).collect()
}

/// Returns drafts of the selected service accounts. `is_selected` is applied to an account's user, or to the account
/// itself if it belongs to root.
fn account_drafts(admin: &Admin, is_selected: &impl Fn(&KeyRecord) -> bool) -> Vec<Draft> {
    let mut drafts = Vec::new();
    for key in admin.metadata.keys().all() {
        let user = user_of(admin, &key);
        let is_of_root = is_account(&key) && parent_key(&key).is_none();

        if user.as_deref().is_some_and(is_selected) || (is_of_root && is_selected(&key)) {
            let new = KeyRecord::clone(&key);
            drafts.push(Draft::new(admin, Some(key), new, user));
        }
    }
    drafts
}

/// Stores the drafts that differ from their stored keys. Skips a draft whose key or user has changed in the meantime.
async fn try_commit_all(admin: &Admin, mut drafts: Vec<Draft>) -> RpcResult<()> {
    drafts.retain(Draft::is_change);
    for batch in drafts.chunks(CONCURRENT_COMMITS) {
        for stored in run_concurrently(batch.iter().map(|draft| draft.try_commit(admin))).await {
            stored?;
        }
    }
    Ok(())
}

/// Repeatedly stores the drafts that `find_drafts` returns, until none of them differs from its stored key.
async fn settle(
    admin: &Admin,
    mut find_drafts: impl AsyncFnMut() -> RpcResult<Vec<Draft>>,
) -> RpcResult<()> {
    for _ in 0..ATTEMPTS_MAX {
        keys::catch_up(admin).await?;
        let drafts = find_drafts().await?;
        if !drafts.iter().any(Draft::is_change) {
            for warning in drafts.iter().filter_map(|draft| untranslated(&draft.new)) {
                tracing::warn!("{warning}");
            }
            return Ok(());
        }

        // A key that another command changes concurrently is retried in the next round.
        try_commit_all(admin, drafts).await?;
    }
    Err(ErrorCode::Unavailable
        .with("the keys keep changing, so some may have outdated rights: try again"))
}

/// Fails unless these policies can be translated for each of the selected users.
pub(super) async fn check_users(
    admin: &Admin,
    policies: &Policies,
    is_selected: impl Fn(&KeyRecord) -> bool,
) -> RpcResult<()> {
    let drafts = user_drafts(admin, &is_selected);
    let drafts = translate(admin, drafts, policies, Sources::Changed).await?;
    let refusal = drafts.into_iter().find_map(|draft| draft.refusal);
    refusal.map_or(Ok(()), Err)
}

/// Updates the selected users and then their service accounts, after a change that has taken effect.
pub(super) async fn update_keys(
    admin: &Admin,
    sources: Sources,
    is_selected: impl Fn(&KeyRecord) -> bool,
) -> RpcResult<()> {
    let admin = &completing(admin);

    // The keys are read before the policies, so no key is stored with policies that are older than the key.
    let mut refusal = None;
    let find_users = async || {
        let drafts = user_drafts(admin, &is_selected);
        let drafts = translate(admin, drafts, &read_policies(admin).await?, sources).await?;
        if refusal.is_none() {
            refusal = drafts.iter().find_map(|draft| draft.refusal.clone());
        }
        Ok(drafts)
    };
    settle(admin, find_users).await?;

    // Update self-made accounts last, because hostile users can make them slow to translate. The delay is safe, because
    // the requests of such accounts are also authorised as their users.
    for are_self_made in [false, true] {
        let find_accounts = async || {
            let mut drafts = account_drafts(admin, &is_selected);
            drafts.retain(|draft| is_self_made(&draft.new) == are_self_made);
            translate(admin, drafts, &read_policies(admin).await?, sources).await
        };
        settle(admin, find_accounts).await?;
    }

    refusal.map_or(Ok(()), Err)
}

/// Applies a user's new lockout and expiry to its service accounts before the user is stored, so that an interrupted
/// command leaves no account that outlives its user.
pub(in crate::admin) async fn restrict_accounts(admin: &Admin, user: &KeyRecord) -> RpcResult<()> {
    let caller = super::caller_key(admin);
    let mut drafts = Vec::new();
    for account in accounts_of(admin, user) {
        // The caller must keep its authority until the user is stored.
        if caller.as_ref().is_some_and(|it| it.name == account.name) {
            continue;
        }

        let mut new = KeyRecord::clone(&account);
        lockout::restrict_to_user(&mut new, user);
        drafts.push(Draft::new(admin, Some(account), new, None));
    }

    // An account that has changed meanwhile is left to `update_accounts`.
    try_commit_all(admin, drafts).await
}

/// Updates the service accounts of a key that has changed from `old` to `new`.
pub(in crate::admin) async fn update_accounts(
    admin: &Admin,
    old: &KeyRecord,
    new: &KeyRecord,
) -> RpcResult<()> {
    if !is_user(old) || (old.minio.is_none() && accounts_of(admin, old).is_empty()) {
        return Ok(());
    }
    let admin = &completing(admin);
    let is_selected = |user: &KeyRecord| user.name == new.name;

    // Apply the state and the expiry first, so that a lockout does not wait for a translation.
    settle(admin, async || Ok(account_drafts(admin, &is_selected))).await?;
    if old.minio.is_some() && new.minio.is_none() {
        update_keys(admin, Sources::Changed, is_selected).await?;
    }
    Ok(())
}

/// Updates the outdated keys that no running operation will update, for as long as the core runs.
pub(super) async fn keep_keys_updated(admin: &Admin) {
    update_after_startup(admin).await;

    let mut checked = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        if admin.group.is_leader()
            && has_keys(admin)
            && let Err(error) = complete_interrupted_changes(admin, &mut checked).await
        {
            log_failure(&error);
        }
    }
}

/// Updates all keys once, as soon as all nodes are upgraded. This replaces the translations made by an earlier version.
async fn update_after_startup(admin: &Admin) {
    loop {
        let has_started = admin.wait_for_start().await.is_ok();
        if has_started && admin.metadata.generation() >= SELF_SERVICE_GENERATION {
            if !has_keys(admin) {
                return;
            }
            let Err(error) = update_keys(admin, Sources::Same, |_| true).await else {
                return;
            };

            log_failure(&error);
            if error.code() != ErrorCode::Unavailable {
                return;
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Updates the keys that missed a change of their user or their policies, for example because the node that made the
/// change crashed. `checked` holds the version of the keys and the policies at the last search. The search is skipped
/// if neither has changed.
async fn complete_interrupted_changes(
    admin: &Admin,
    checked: &mut Option<(u64, Policies)>,
) -> RpcResult<()> {
    let state = (admin.metadata.keys().version(), read_policies(admin).await?);
    if checked.as_ref() == Some(&state) {
        return Ok(());
    }

    let mut keys_and_users = Vec::new();
    for key in admin.metadata.keys().all() {
        if let Some(user) = user_of(admin, &key) {
            keys_and_users.push((key, user));
        } else if is_user(&key) {
            keys_and_users.push((key.clone(), key));
        }
    }

    // Hashing the policies of thousands of keys takes too long for a core.
    let policies = state.1.clone();
    let find_users = move || {
        keys_and_users.retain(|(key, user)| is_outdated(key, user, &policies));
        Ok(BTreeSet::from_iter(
            keys_and_users.iter().map(|(_, user)| user.name.clone()),
        ))
    };
    let users = blocking(TRANSLATION_TIMEOUT, find_users)
        .await
        .map_err(|why| {
            ErrorCode::Unavailable.with(format!("cannot compare the policies: {why}"))
        })?;

    if !users.is_empty() {
        update_keys(admin, Sources::Same, |user| users.contains(&user.name)).await?;
    }
    *checked = Some(state);
    Ok(())
}

/// Whether a key still has the rights of earlier policies, or outlives its user. If `key` is a user, `user` is that
/// same key.
fn is_outdated(key: &KeyRecord, user: &KeyRecord, policies: &Policies) -> bool {
    let Some(account) = &key.minio else {
        return false;
    };

    let mut restricted = key.clone();
    if is_account(key) {
        lockout::restrict_to_user(&mut restricted, user);
    }

    // A user that has never had a policy has no hash.
    let hash = accounts::sources_hash(key, policies_of(user), policies);
    restricted != *key || (account.sources_hash != 0 && account.sources_hash != hash)
}

fn has_keys(admin: &Admin) -> bool {
    let keys = admin.metadata.keys().all();
    keys.iter().any(|key| key.minio.is_some())
}

fn log_failure(error: &RpcError) {
    tracing::warn!(
        error = error.message,
        "cannot update the keys of `mc admin`"
    );
}
