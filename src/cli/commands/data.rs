//! The commands that save and restore the metadata, and that bring data in and out of the cluster.

use clap::Args;

use super::{Command, flags};
use crate::cli::data::{bucket, history, import, replication, rewind, target, watch};
use crate::cli::node::{backup, recover};

/// The commands that move data.
pub const DATA: &[Command] = &[
    Command {
        name: "bucket",
        summary: "Create, list, show and delete buckets",
        description: "\
This command needs no S3 client. With --data-dir, it needs no credentials either. To change a
bucket's settings, use `hamster apply` or an S3 client.",
        examples: &[
            "hamster bucket create photos --versioning",
            "hamster bucket create backups --history 7d",
            "hamster bucket list",
            "hamster bucket show photos",
        ],
        flags: bucket::Flags::augment_args,
        run: |matches, out| bucket::run(flags(matches)?, out),
    },
    Command {
        name: "history",
        summary: "Set up point-in-time recovery, and see who has changed what",
        description: "\
A bucket with a history keeps replaced and deleted objects for a period called its window, with or
without versioning. `hamster rewind` restores the bucket to any second of the window, and --changes
helps you find the right one.

A view shows the bucket as it was at one second. Any S3 client can read a view under a bucket name
such as photos--at-20270102t140000z (UTC). If the bucket's name is long, its views use a shorter
name, which this command shows.

S3 credentials can neither destroy history nor raise its limit: --purge, --drop-after, a shorter
--window and a higher --limit work only on a node, with --data-dir. A bucket cannot be deleted
while it has a history.",
        examples: &[
            "hamster history photos --window 7d --limit 500GiB",
            "hamster history photos",
            "hamster history photos --changes",
            "hamster history photos --purge leaked/passwords.txt",
        ],
        flags: history::Flags::augment_args,
        run: |matches, out| history::run(flags(matches)?, out),
    },
    Command {
        name: "rewind",
        summary: "Restore a bucket to an earlier time (point-in-time recovery)",
        description: "\
Shows which objects would be brought back, changed and deleted, and asks for confirmation. The
cluster then restores or deletes the objects that differ, and continues after Ctrl-C or a restart.
A rewind skips the keys that clients change after the preview, and never removes a version from a
versioned bucket. You can undo it with another rewind.

The bucket must have a history; see `hamster history`. To find the right time, run `hamster history
BUCKET --changes`. The command exits with 1 if a key was skipped or could not be restored.",
        examples: &[
            "hamster rewind photos --to 2027-01-02T14:00:00Z",
            "hamster rewind photos --to 2027-01-02T14:00:00Z --prefix 2026/ --dry-run",
        ],
        flags: rewind::Flags::augment_args,
        run: |matches, out| rewind::run(flags(matches)?, out),
    },
    Command {
        name: "import",
        summary: "Copy buckets from another S3 server, with all their versions",
        description: "\
Copies and verifies all versions and delete markers, with their times, ETags, tags, retention and
legal holds, and copies the settings of the buckets. The source is never changed. Run the command
again to resume, or to catch up with later changes. It lists everything that it could not copy, and
exits with 1 if a version or a bucket is missing.

Set the source's credentials in HAMSTER_SOURCE_ACCESS_KEY_ID and HAMSTER_SOURCE_SECRET_ACCESS_KEY
(and HAMSTER_SOURCE_SESSION_TOKEN), and an admin key in HAMSTER_ACCESS_KEY_ID and
HAMSTER_SECRET_ACCESS_KEY.",
        examples: &[
            "hamster import --from https://minio.example.com:9000 --to https://s3.example.com:9000",
            "hamster import --from http://old:9000 --to http://new:9000 --delete --dry-run photos",
            "hamster import --from http://old:9000 --to http://new:9000 --to-bucket images photos",
        ],
        flags: import::Flags::augment_args,
        run: |matches, out| import::run(flags(matches)?, out),
    },
    Command {
        name: "target",
        summary: "Manage the destinations of notifications and replication",
        description: "\
A target is a webhook, a Kafka topic or an S3 server. A bucket's notification or replication
configuration refers to a target by the ARN that `add` prints. Secrets are stored encrypted, and
are never shown. If a target fails, the cluster retries, and the target catches up automatically.",
        examples: &[
            "hamster target add thumbnails --webhook https://app.example.com/events",
            "hamster target add audit --kafka 192.0.2.5:9092 --topic s3-events",
            "hamster target add site-b --s3 https://b.example.com --access-key-id ID --secret-file -",
            "hamster target test thumbnails",
            "hamster target show site-b",
        ],
        flags: target::Flags::augment_args,
        run: |matches, out| target::run(flags(matches)?, out),
    },
    Command {
        name: "replication",
        summary: "Show how far replicas are behind, or verify and repair them",
        description: "\
`status` shows for each rule:

  state    active; scanning (copying the existing versions); resynchronising (searching for the
           versions whose changes were dropped from a full change log); failing (requests to the
           target fail); incomplete (the replica has lost objects); or removed (still finishing)
  lag      age of the oldest change that has not reached the replica
  backlog  changes that the rule has yet to handle
  done     versions that were copied or updated
  failed   versions that could not be copied, and are being retried
  missed   changes that were dropped from a full change log, if the rule copies deletions

`verify` compares the bucket with its replica, and copies what is missing. It deletes nothing, but
it overwrites the tags at the replica, so use `wait` instead after a failover. It continues after
Ctrl-C. It exits with 1 if a version could not be repaired, or if the current version of an object
is not the current version at the replica.",
        examples: &[
            "hamster replication status --data-dir /var/lib/hamster",
            "hamster replication verify photos",
        ],
        flags: replication::Flags::augment_args,
        run: |matches, out| replication::run(flags(matches)?, out),
    },
    Command {
        name: "watch",
        summary: "Print the changes of a bucket as lines of JSON",
        description: "\
Prints each change once, in commit order, with a cursor. With --cursor, the command resumes after
that change. A cursor works on any node, for up to 24 hours. The command fails rather than skip a
change.",
        examples: &[
            "hamster watch photos",
            "hamster watch photos --prefix 2026/ --cursor 00000000000000000000002A-d68f0b43",
        ],
        flags: watch::Flags::augment_args,
        run: |matches, out| watch::run(flags(matches)?, out),
    },
    Command {
        name: "backup",
        summary: "Write a backup of the metadata while the cluster runs",
        description: "\
The file contains all buckets, object names, versions, retention, legal holds, settings and shard
locations. It contains no object data and no private keys. `hamster recover --from` restores the
metadata from it; the object data must come from the surviving drives.",
        examples: &["hamster backup /mnt/safe/hamster.backup --data-dir /var/lib/hamster"],
        flags: backup::Flags::augment_args,
        run: |matches, out| backup::run(&flags(matches)?, out),
    },
    Command {
        name: "recover",
        summary: "Restart a cluster after permanent loss of its quorum or metadata",
        description: "\
Stop all surviving nodes, and run this command on each of them without --force. It then only
explains what would be lost and which survivor to choose, and exits with 2. Add --force on the
chosen node alone, which becomes the only voter. The other survivors then rejoin with `hamster join
--readmit`. Do not recover while the missing nodes may still come back.

The recovery uses whatever is intact in the data directory and on the drives. With --drive or
--from, the data directory may be empty. To test a backup, omit --drive.

A recovery also resolves inconsistent metadata that a rebuild cannot repair. It keeps the objects
that the metadata still lists.

--confirm has a second use. If a drive does not match the metadata (`sweep_held` in `hamster
status`), the node keeps the unreferenced shards on that drive. If no recovery is waiting for
confirmation, --confirm lets the node delete those shards.",
        examples: &[
            "hamster recover --data-dir /var/lib/hamster",
            "hamster recover --from hamster.backup --drive /mnt/d1 --drive /mnt/d2 --force",
            "hamster recover --confirm",
        ],
        flags: recover::Flags::augment_args,
        run: |matches, out| recover::run(&flags(matches)?, out),
    },
];
