//! The commands that observe and operate a running cluster.

use clap::Args;

use super::{Command, flags};
use crate::cli::access::quota;
use crate::cli::cluster::{
    can_stop, damaged, jobs, metrics, profile, status, topology, trace, tune,
};
use crate::cli::node::drive;
use crate::cli::remote::Connection;

/// The commands that observe a cluster.
pub const MONITORING: &[Command] = &[
    Command {
        name: "status",
        summary: "Show the health and the load of the cluster",
        description: "\
Prints the verdict (OK, WARN or ERROR), and each cause with its consequences and a next step. The
space, the nodes, their drives and the running jobs follow. It also works without a quorum. Rates
and latencies cover the last 5 to 10 seconds.

  tolerates  how many more failures of one kind leave every object readable; for nodes, hosts and
             zones, the cluster must also keep its quorum
  used       space that shards occupy on the node
  room       size of the large objects that still fit on a class of drives
  small      profile of the small objects of a class, which are stored as copies
  traffic    bytes that clients send and receive
  busy       share of time in which the cores ran tasks
  4xx/s      client errors per second; 5xx/s are server errors
  queued     waiting operations; --json lists them by queue
  live       stored bytes that are still needed
  dead       bytes of deleted small objects that compaction has not reclaimed yet",
        examples: &[
            "hamster status --data-dir /var/lib/hamster",
            "hamster status --cores node-2",
            "hamster status --busiest --watch",
            "hamster status --json",
            "hamster status --watch --endpoint https://node1.example.com:9001",
        ],
        flags: status::Flags::augment_args,
        run: |matches, out| status::run(&flags(matches)?, out),
    },
    Command {
        name: "trace",
        summary: "Print the S3 requests of all nodes as they finish",
        description: "\
Each line has the time, node, status, operation, object, caller, size and duration, and the stages
that took 0.1 ms or more:

  auth      verifying the signature and evaluating policies
  queue     waiting for admission
  metadata  reading metadata, and committing a change that stores no bytes
  receive   receiving or copying the object, and writing its shards
  sync      waiting until the shards are durable
  commit    committing through Raft, which writes objects of up to 128 KiB
  send      reading the object, and sending the response",
        examples: &[
            "hamster trace --bucket photos",
            "hamster trace --status 5xx --slower-than 200ms --json",
        ],
        flags: trace::Flags::augment_args,
        run: |matches, out| trace::run(flags(matches)?, out),
    },
    Command {
        name: "metrics",
        summary: "Print a running node's Prometheus metrics",
        description: "Prints the same text as /metrics on the admin port.",
        examples: &["hamster metrics --data-dir /var/lib/hamster"],
        flags: Connection::augment_args,
        run: |matches, out| metrics::run(&flags(matches)?, out),
    },
    Command {
        name: "jobs",
        summary: "Show the progress and the errors of the background jobs",
        description: "\
Sums each job over the nodes that respond. `done` counts objects and parts since each node
started, and shards for the scrub.",
        examples: &["hamster jobs --data-dir /var/lib/hamster"],
        flags: jobs::ListFlags::augment_args,
        run: |matches, out| jobs::list(&flags(matches)?, out),
    },
    Command {
        name: "damaged",
        summary: "List the objects that cannot be read",
        description: "\
Prints the state, bucket, key and version of each object, or the id of an open upload. An
unavailable object can be read again when its nodes and drives return. A lost object has too few
intact shards.

A copy can share the shards of its original. Both are then listed, and marked as shared.",
        examples: &[
            "hamster damaged --data-dir /var/lib/hamster",
            "hamster damaged --limit 100000 --json",
        ],
        flags: damaged::Flags::augment_args,
        run: |matches, out| damaged::run(flags(matches)?, out),
    },
];

/// The commands that change a cluster.
pub const OPERATIONS: &[Command] = &[
    Command {
        name: "can-stop",
        summary: "Check whether a node can be stopped safely",
        description: "\
Prints YES if, without the node, the others are ready, keep a quorum, and can read every object and
store new ones. You can ask any member.

--wait ends early if the cluster has fewer than three nodes, if the node has not served requests for
15 seconds, or if all nodes ask with --reserve. If some are down, the others must do so for two
minutes. While it waits, the reason also appears in the log of the node that is asked.

Exit code: 0 yes, 1 no, 2 wrong command line, 3 the node could not be reached.",
        examples: &[
            "hamster can-stop --data-dir /var/lib/hamster --node node-2",
            "hamster can-stop --data-dir /var/lib/hamster --wait 1h --reserve",
        ],
        flags: can_stop::Flags::augment_args,
        run: |matches, out| can_stop::run(flags(matches)?, out),
    },
    Command {
        name: "drive",
        summary: "Add, replace or list the drives of a running node",
        description: "\
Run it on the node's machine. The directory must exist, be empty, and belong to the node's user.
The node remembers the drive, so its flags need no change. To retire a drive, use `hamster drain`
and then `hamster remove`.",
        examples: &[
            "hamster drive list",
            "hamster drive add /mnt/disk4",
            "hamster drive replace 2 /mnt/disk2",
        ],
        flags: drive::Flags::augment_args,
        run: |matches, out| drive::run(flags(matches)?, out),
    },
    Command {
        name: "drain",
        summary: "Move all shards off a node or a drive",
        description: "\
Shows what will move, and waits until no shards are left. If the node or drive is down, its shards
are rebuilt from the others. After Ctrl-C the drain continues; `hamster undrain` cancels it.",
        examples: &[
            "hamster drain --node node-3",
            "hamster drain --node node-3 --drive /mnt/disk2 --no-wait",
        ],
        flags: topology::DrainFlags::augment_args,
        run: |matches, out| topology::drain(flags(matches)?, out),
    },
    Command {
        name: "undrain",
        summary: "Let a drained node or drive hold shards again",
        description: "\
Rebalancing moves shards back to it. This also cancels the removal of a node, unless that is
complete.",
        examples: &[
            "hamster undrain --node node-3",
            "hamster undrain --node node-3 --drive 2",
        ],
        flags: topology::UndrainFlags::augment_args,
        run: |matches, out| topology::undrain(flags(matches)?, out),
    },
    Command {
        name: "remove",
        summary: "Permanently remove a drained node or drive from the cluster",
        description: "\
Refuses if the node or drive still holds shards, or if the remaining voters would have no quorum.
With --force it abandons the shards, after showing which objects would be lost. A removal cannot be
undone: the node's process exits, and the machine can return only with a new data directory.",
        examples: &[
            "hamster remove --node node-3",
            "hamster remove --node node-3 --drive 2 --force",
        ],
        flags: topology::RemoveFlags::augment_args,
        run: |matches, out| topology::remove(flags(matches)?, out),
    },
    Command {
        name: "optimize",
        summary: "Re-encode all objects to the cluster's current profile",
        description: "\
After you add nodes or drives, repair re-encodes only the objects that need more parity. This
command re-encodes the rest at the repair rate, which saves space or adds parity. After Ctrl-C the
job continues.",
        examples: &[
            "hamster optimize --data-dir /var/lib/hamster",
            "hamster optimize --cancel",
        ],
        flags: jobs::OptimizeFlags::augment_args,
        run: |matches, out| jobs::optimize(&flags(matches)?, out),
    },
    Command {
        name: "scrub",
        summary: "Read and verify every shard and the metadata now",
        description: "\
Each node begins a new pass at the scrub rate, and repair rebuilds what is damaged. After Ctrl-C
the scrub continues.

Exit code: 0 everything is intact, 1 something is damaged or was not read.",
        examples: &[
            "hamster scrub --data-dir /var/lib/hamster",
            "hamster scrub --cancel",
        ],
        flags: jobs::Flags::augment_args,
        run: |matches, out| jobs::scrub(&flags(matches)?, out),
    },
    Command {
        name: "profile",
        summary: "Show or pin the erasure-coding profile",
        description: "\
An object is stored as K data and M parity shards, and survives the loss of any M. By default the
profile depends on the number of nodes and drives. If the new profile has more parity, existing
objects are re-encoded automatically. Otherwise, run `hamster optimize` to re-encode them.

A class of drives that is too small for the profile has fewer data shards. The command shows the
profile of each class.",
        examples: &[
            "hamster profile",
            "hamster profile 8+3",
            "hamster profile auto --yes",
        ],
        flags: profile::Flags::augment_args,
        run: |matches, out| profile::run(flags(matches)?, out),
    },
    Command {
        name: "tune",
        summary: "Show or change the cluster's settings and a node's labels",
        description: "\
A change applies to the whole cluster, and survives restarts. The value `default` resets a setting.
After a change of labels, shards move to restore their spread over zones and hosts.",
        examples: &[
            "hamster tune --repair-rate 200MiB",
            "hamster tune --out-delay 1h --scrub-interval default",
            "hamster tune --node node-3 --zone rack-2 --capacity 10TiB",
        ],
        flags: tune::Flags::augment_args,
        run: |matches, out| tune::run(flags(matches)?, out),
    },
    Command {
        name: "quota",
        summary: "Show the usage of buckets, tenants and folders, or limit it",
        description: "\
A tenant, such as 'alice-*', is all buckets whose names begin with that prefix. A folder, such as
home/alice/, is the keys of one bucket that begin with it. Naming either makes the cluster track
its exact usage from then on, even without a limit. Tenants cannot be nested, and neither can
folders.

Versions, delete markers and open uploads count as objects. Versions, uploaded parts and the
metadata beyond its first MiB count as bytes. A write that would exceed a quota gets 403
QuotaExceeded, but an object can still be deleted. A quota belongs to its name: you can set it
before creating a bucket, and it remains after the bucket is deleted.",
        examples: &[
            "hamster quota --data-dir /var/lib/hamster",
            "hamster quota photos --bytes 500GiB --objects none",
            "hamster quota 'alice-*' --bytes 2TiB --buckets 20",
            "hamster quota home/alice/",
        ],
        flags: quota::Flags::augment_args,
        run: |matches, out| quota::run(flags(matches)?, out),
    },
];
