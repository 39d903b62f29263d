//! `hamster recover`: restarts the cluster from a surviving node, and confirms such a recovery.
//!
//! Each recovery begins a new *timeline* of the Raft log, which forks from the old log at the last entry that the
//! recovery keeps. Two timelines can contain different writes. A [`Position`] is the last log entry of some metadata,
//! together with the recoveries that the metadata went through.

use std::path::{Path, PathBuf};

use hamster_node::admin::api::{
    ConfirmRecovery, ConfirmRequest, DeletionRequest, HeldDrive, PreviewConfirmation,
    ReleaseRequest, ReleaseSweep,
};
use hamster_node::cluster::client::is_running;
use hamster_node::data_dir::{DataDir, holds_data, user};
use hamster_node::error::{Error, Result};
use hamster_node::identity;
use hamster_node::recovery::position::Position;
use hamster_node::recovery::{
    BackupFile, Confirmation, Recovery, RecoveryOptions, Source, Summary,
};
use hamster_node::text::counted;
use raft::state::command::CommandKind;
use raft::state::record::MemberState;

use super::master_keys::KeyFlags;
use crate::cli::remote::{Connection, ask};
use crate::cli::{Out, how_to_start, print_line};

/// The flags of `recover`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    connection: Connection,
    /// Restore the metadata from this backup, and then from the node's log if the log continues the backup
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    /// Go back to the time of the backup, even if the log has later writes
    #[arg(long, requires = "from")]
    discard_log: bool,
    /// ID of the timeline to keep, as `recover` prints it [default: the timeline that ran on the mounted drives]
    #[arg(long, alias = "history", value_name = "ID", conflicts_with_all = ["from", "confirm"])]
    timeline: Option<u64>,
    /// Surviving drive of a node whose data directory is lost; repeatable
    #[arg(long, value_name = "DIR")]
    drive: Vec<PathBuf>,
    /// Name of the node to restore, if its data directory and drives are lost
    #[arg(long, value_name = "NAME", requires = "from")]
    node: Option<String>,
    /// Run the recovery instead of only explaining it
    #[arg(long)]
    force: bool,
    /// At a running node: accept the recovery or release a held sweep, so that unreferenced shards are deleted
    #[arg(long, conflicts_with_all = ["from", "drive", "force"])]
    confirm: bool,
    /// Confirm without asking, even if shards will be deleted or members are still detached
    #[arg(long, requires = "confirm")]
    yes: bool,
    #[command(flatten)]
    keys: KeyFlags,
}

/// Explains the recovery, and carries it out with `--force`.
pub fn run(flags: &Flags, out: Out<'_>) -> Result<()> {
    if flags.confirm {
        return confirm(flags, out);
    }

    if flags.connection.endpoint.is_some() {
        return Err(Error::usage(
            "a recovery runs on the survivor's machine: --endpoint works only with --confirm",
        ));
    }
    if flags.from.is_none() && flags.drive.is_empty() && !holds_node(&flags.connection.data_dir)? {
        // Fail now if there is no node, because taking the lock would create the directory.
        identity::load(&flags.connection.data_dir)?;
    }

    // Open the backup before switching to the directory's owner, because it may be readable only by root.
    let backup = flags.from.as_deref().map(BackupFile::open).transpose()?;
    user::become_owner(&flags.connection.data_dir, &flags.drive)?;
    let data = DataDir::lock(&flags.connection.data_dir)?;

    let master_keys = flags.keys.sources();
    let options = RecoveryOptions {
        from: backup.as_ref(),
        discards_log: flags.discard_log,
        timeline: flags.timeline,
        drives: &flags.drive,
        node: flags.node.as_deref(),
        master_keys: &master_keys,
    };
    let recovery = Recovery::plan(&data, &options)?;

    for line in explain(&recovery) {
        print_line(out, format_args!("{line}"))?;
    }

    // Refuse while another member runs, because the recovery could then create a second cluster.
    let running: Vec<String> = recovery
        .others()
        .into_iter()
        .filter(|member| is_running(member, recovery.identity.as_ref()))
        .map(|member| member.name)
        .collect();
    if !running.is_empty() {
        return Err(Error::refused(format!(
            "nothing was changed, because other members are running ({}). If they serve requests \
             (for example after a recovery), run `hamster join --readmit` here. If they cannot \
             form a quorum with this node, stop them first",
            running.join(", ")
        )));
    }

    if !flags.force {
        return Err(Error::usage(
            "nothing was changed: to run this recovery, pass --force",
        ));
    }

    let has_other_members = !recovery.others().is_empty();
    let result = recovery.run(Confirmation::Required)?;
    let contents = describe_contents(&result);
    print_line(out, format_args!("\nrecovered {contents}. Next:"))?;

    let start = how_to_start(&flags.connection.data_dir);
    let mut steps = vec![start.as_str()];
    if has_other_members {
        steps.push(
            "for each other survivor, run `hamster token` here, and `hamster join --readmit --token TOKEN`
     there. If its data directory is lost, add its --listen address and each --drive. Then start it",
        );
        steps.push("for each lost member, run `hamster remove --node NAME --force`");
    }
    steps.push("check `hamster damaged`, and then run `hamster recover --confirm`");

    for (number, step) in (1..).zip(steps) {
        print_line(out, format_args!("  {number}. {step}"))?;
    }
    Ok(())
}

fn holds_node(path: &Path) -> Result<bool> {
    Ok(identity::exists(path) || holds_data(path)?)
}

fn describe_contents(summary: &Summary) -> String {
    format!(
        "{} and {}",
        counted(summary.totals.buckets, "bucket"),
        counted(summary.totals.objects, "object")
    )
}

/// Returns the lines that tell the operator what the recovery would keep and lose.
fn explain(recovery: &Recovery<'_>) -> Vec<String> {
    let node = &recovery.node;
    let position = recovery.summary.position();
    let mut lines = vec![format!(
        "This makes {} the only voter of the cluster {}.",
        node.node_name, node.cluster_name
    )];

    // Say where the metadata comes from, and which writes it has.
    let is_complete = recovery.possible_data_loss(false).is_none()
        && recovery.others().is_empty()
        && !position.is_unconfirmed();
    match &recovery.source {
        Source::Backup(file, backup, end) if *end == position => {
            let time = jiff::Timestamp::from_second((backup.taken_ms / 1000).cast_signed())
                .unwrap_or_default();
            lines.push(format!(
                "- The metadata is rolled back to {time}, when {} was taken.",
                file.path.display()
            ));
            lines.push(format!(
                "  It has {}, up to {}.",
                describe_contents(&recovery.summary),
                describe_end(&position)
            ));
            lines.push(
                "- Every later write is lost. An object that was deleted or moved since is \
                 listed as damaged."
                    .to_owned(),
            );
            if let Some(own_position) = recovery
                .own_position
                .as_ref()
                .filter(|own_position| own_position.is_ahead_of(&position))
            {
                lines.push(format!(
                    "- WARNING: this node's own metadata is newer, up to {}.",
                    describe_end(own_position)
                ));
                lines.push(
                    "  To use it, omit --from. Otherwise it is moved to replaced/.".to_owned(),
                );
            }
        }
        Source::Backup(file, _, backup_position) => {
            lines.push(format!(
                "- {} ends at {}, and this node's log continues it.",
                file.path.display(),
                backup_position.end
            ));
            lines.push(
                "  To go back to the time of the backup instead, add --discard-log.".to_owned(),
            );
            lines.extend(explain_position(recovery, &position));
        }
        Source::Local if is_complete => {
            lines.push(format!(
                "- The metadata has every acknowledged write, up to {}.",
                position.end
            ));
        }
        Source::Local => lines.extend(explain_position(recovery, &position)),
    }

    lines.extend(explain_findings(recovery));
    lines.extend(explain_drives(recovery));
    lines.extend(explain_other_members(recovery));

    let loses_nothing = is_complete && matches!(recovery.source, Source::Local);
    if !loses_nothing {
        lines.push(
            "- Any later change to access keys, policies or lifecycle rules is lost too."
                .to_owned(),
        );
        lines.push("  Repeat those changes, above all the revocations of access keys.".to_owned());
    }

    // These two statements apply to every recovery.
    lines.push(
        "- Start the node with the root credentials that the cluster had when this metadata was written."
            .to_owned(),
    );
    lines.push("- No shard is deleted before `hamster recover --confirm`.".to_owned());
    lines
}

/// Says what becomes of the other members.
fn explain_other_members(recovery: &Recovery<'_>) -> Vec<String> {
    // A recovery removes the members that were joining or leaving. It also drops those that only this node's identity
    // lists, such as a node that joined after the backup was taken.
    let stays_member = |name: &String| {
        recovery.summary.members.iter().any(|member| {
            let state = member.record.state();
            member.record.name == *name
                && !matches!(state, MemberState::Joining | MemberState::Leaving)
        })
    };
    let (detached, dropped): (Vec<String>, Vec<String>) = recovery
        .others()
        .into_iter()
        .map(|member| member.name)
        .partition(stays_member);

    let mut lines = Vec::new();
    if !detached.is_empty() {
        lines.push(format!(
            "- These members are detached, and take no part in the cluster until they are readmitted: {}.",
            detached.join(", ")
        ));
    }
    if !dropped.is_empty() {
        lines.push(format!(
            "- These nodes cease to be members, because they were joining or leaving, or are not in this \
             metadata: {}.",
            dropped.join(", ")
        ));
    }
    if !lines.is_empty() {
        lines.push(
            "  Keep the other nodes stopped. If they form a quorum without this node, there are two clusters."
                .to_owned(),
        );
    }
    lines
}

/// Returns the warnings about damage, about other timelines, and about uncommitted requests that the recovery applies.
fn explain_findings(recovery: &Recovery<'_>) -> Vec<String> {
    let findings = &recovery.findings;
    let mut lines = Vec::new();
    for damage in &findings.damage {
        lines.push(format!(
            "- Only the intact part of the metadata is used: {damage}."
        ));
    }

    // Warn of writes that may be lost.
    if matches!(recovery.source, Source::Local)
        && recovery.divergent_timelines.is_empty()
        && let Some(loss) = recovery.possible_data_loss_on_drives()
    {
        lines.push(format!("- WARNING: writes may be lost, because {loss}."));
    }

    if let Some(own_position) = &recovery.own_position
        && own_position.recoveries != recovery.summary.recoveries
        && recovery.summary.position().lacks_entries_of(own_position)
    {
        lines.push(
            "- WARNING: this node and the backup have been through different recoveries. The node's writes since \
             then are lost."
                .to_owned(),
        );
    }

    for other in &recovery.divergent_timelines {
        lines.push(format!(
            "- WARNING: the disks hold another timeline too. It has {}; this one has {}.",
            describe_contents(&other.summary),
            describe_contents(&recovery.summary)
        ));
        lines.push(format!(
            "  The other timeline's log is in {}, and this timeline's log is in {}.",
            other.found_in.display(),
            recovery.found_in.display()
        ));
        lines.push(format!(
            "  The other timeline's writes stay on the disks until you confirm. \
             To use it instead, add --timeline {}.",
            other.id
        ));
    }

    if let Some(why) = &findings.inconsistency {
        lines.push(format!("- WARNING: the metadata is inconsistent: {why}."));
        lines.push(
            "  The objects that it still lists are kept. Another member or a backup may have more."
                .to_owned(),
        );
    }

    // List the requests that were not known to be committed, and that the recovery applies.
    if recovery.was_interrupted {
        lines.push(
            "- An earlier recovery was interrupted. Any requests that it listed take effect, even \
             if they are not listed again."
                .to_owned(),
        );
    }
    let revived: Vec<String> = findings
        .revived
        .iter()
        .filter_map(CommandKind::describe)
        .collect();
    if !revived.is_empty() {
        lines.push(
            "- These requests take effect, although their clients may have received an error:"
                .to_owned(),
        );
        lines.extend(
            revived
                .iter()
                .map(|line| format!("    {}", line.escape_debug())),
        );
    }
    lines
}

/// Describes where some metadata ends, in words that follow "up to". After an unconfirmed recovery, the text gives the
/// last entry that the recovery kept, because that is the entry by which survivors are compared first.
fn describe_end(position: &Position) -> String {
    let entry = position.shared_end();
    if position.is_unconfirmed() {
        format!("{entry}, plus the writes since an unconfirmed recovery from that entry")
    } else {
        entry.to_string()
    }
}

/// Says where the node's own metadata ends and, if the cluster has other members, which survivor to choose.
///
/// The advice is the order of [`Position::is_ahead_of`], with one addition: a survivor that missed a confirmed recovery
/// is ruled out.
fn explain_position(recovery: &Recovery<'_>, position: &Position) -> Vec<String> {
    if recovery.others().is_empty() {
        return vec![format!(
            "- The metadata goes up to {}. Any later write is lost.",
            position.end
        )];
    }

    let mut lines = vec![
        format!("- The metadata is this node's, up to {}.", describe_end(position)),
        "  Any write that only other nodes have is lost, so first run this command without --force on each survivor."
            .to_owned(),
        "  Choose the survivor that reports the highest term here and, within that term, the highest entry."
            .to_owned(),
    ];

    let Some(fork) = position.fork else {
        return lines;
    };
    let later_forks = position.later_forks();

    // A survivor that stayed on the old timeline can have a higher term. But the confirmation gave up that survivor's
    // additional writes, and allowed their shards to be deleted.
    if let Some(last_kept) = position.last_confirmed_fork() {
        lines.push(format!(
            "  Exception: this cluster was recovered from {last_kept}, and that recovery is final."
        ));
        lines.push(
            "  Do not choose a survivor that reports no recovery or only an earlier one, even if its term is higher."
                .to_owned(),
        );
        lines.push("  Such a survivor has none of the writes made since that recovery.".to_owned());
    }
    if fork.is_confirmed {
        return lines;
    }

    // All survivors that went through the unconfirmed recovery report the same entry, so list what came after it.
    lines.push(
        "  If several survivors report that same term and entry, compare their lists below, line by line."
            .to_owned(),
    );
    lines.push(
        "  At the first difference, choose the higher term, and then the higher entry. Any line beats a missing line."
            .to_owned(),
    );
    for kept in later_forks {
        lines.push(format!("    {kept} (kept by a further recovery)"));
    }
    lines.push(format!("    {} (this node's last entry)", position.end));
    lines
}

/// Says which drives the recovered node takes over, and which it leaves untouched.
fn explain_drives(recovery: &Recovery<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    let claimed = recovery.claimed_drives();
    if !claimed.is_empty() {
        lines.push(format!(
            "- This data directory takes over these drives: {}.",
            join_paths(&claimed)
        ));
        lines.push(
            "  The node writes to them once it starts, and the confirmation deletes every shard"
                .to_owned(),
        );
        lines.push("  on them that this metadata does not refer to.".to_owned());
        lines.push(
            "  If you are only testing a recovery, use copies of the drives on another machine."
                .to_owned(),
        );
    }

    let unclaimed = recovery.unclaimed_drives();
    if !unclaimed.is_empty() {
        lines.push(format!(
            "- These drives are left untouched, and count as missing: {}.",
            join_paths(&unclaimed)
        ));
        lines.push("  `hamster serve` does not use them, even with --drive.".to_owned());
        lines.push(
            "  Unless you are only testing a backup, mount those that have survived, and give them here with --drive."
                .to_owned(),
        );
    }
    lines
}

fn join_paths(paths: &[PathBuf]) -> String {
    paths
        .iter()
        .map(|path| path.display().to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

/// Lets the node delete the unreferenced shards on the drives whose orphan sweep is held. The sweep deletes the shards
/// that no metadata refers to, and is held if a drive and the metadata do not seem to belong together.
fn release_sweep(flags: &Flags, drives: &[HeldDrive], out: Out<'_>) -> Result<()> {
    for drive in drives {
        print_line(out, format_args!("{}", drive.release_warning()))?;
    }
    if !flags.yes {
        ask("Release the orphan sweep?")?;
    }

    let request = ReleaseRequest {
        drives: drives.iter().map(|drive| drive.number).collect(),
        confirmed: true,
    };
    flags.connection.call::<ReleaseSweep>(&request)?;
    print_line(
        out,
        format_args!(
            "the orphan sweep is released: the shards that the metadata does not refer to will be deleted"
        ),
    )
}

/// Runs `recover --confirm`, which releases a held orphan sweep if there is one, and otherwise confirms the recovery.
fn confirm(flags: &Flags, out: Out<'_>) -> Result<()> {
    let deletion = flags
        .connection
        .call::<PreviewConfirmation>(&DeletionRequest::default())?;
    if !deletion.releasable.is_empty() {
        return release_sweep(flags, &deletion.releasable, out);
    }

    if deletion.needs_consent() {
        for line in deletion.consequences() {
            print_line(out, format_args!("{line}"))?;
        }
        if !flags.yes {
            ask("Confirm the recovery?")?;
        }
    }

    let request = ConfirmRequest {
        confirmed: flags.yes || deletion.needs_consent(),
    };
    let confirmed = flags.connection.call::<ConfirmRecovery>(&request)?;
    let result = if confirmed.was_recovering {
        "the recovery is confirmed: the cluster resumes deleting unreferenced shards"
    } else {
        "no recovery is waiting for confirmation"
    };
    print_line(out, format_args!("{result}"))?;

    if confirmed.detached.is_empty() {
        return Ok(());
    }
    print_line(
        out,
        format_args!(
            "these members are still detached: {}. Readmit each with `hamster join --readmit`, or remove it with \
             `hamster remove --node NAME --force`",
            confirmed.detached.join(", ")
        ),
    )
}
