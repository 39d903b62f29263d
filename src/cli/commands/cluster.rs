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
Prints the health verdict (OK, WARN or ERROR), and each problem with its consequences and a next
step. It then shows the space, the nodes, their drives and the running jobs. The command also works
without a quorum. Rates and latencies cover the last 5 to 10 seconds.

  tolerates  how many more failures of one kind leave every object readable; for nodes, hosts and
             zones, the cluster must also keep its quorum
  used       space that shards occupy on the node
  room       total size of the large objects that still fit on a class of drives
  small      profile of a class's small objects, which are stored as whole copies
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
The figures for each job are totals over the nodes that respond. `done` is the number of objects
and parts processed since each node started; for the scrub, it is the number of shards.",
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

An object that was made by an S3 copy can share the shards of its original. Both objects are then
listed, and marked as shared.",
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
Prints YES if the other nodes are ready and, without this node, would keep a quorum and could read
every object and store new ones. You can ask any member.

--wait stops early if waiting cannot help: if the cluster has fewer than three nodes, if the node
has not served requests for 15 seconds, or if all nodes are asking to stop with --reserve. If some
nodes are down, it stops once all the others have been asking for two minutes. While the command
waits, the node that it connects to also logs the reason.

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
Run this command on the node's machine. A new drive's directory must exist, be empty, and belong to
the node's user. The node remembers the drive, so you need not change its flags. To retire a drive,
use `hamster drain` and then `hamster remove`.",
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
are rebuilt from the remaining shards. The drain continues after Ctrl-C; `hamster undrain` cancels
it.",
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
Rebalancing then moves shards back to the node or drive. This command also cancels the removal of a
node, unless the removal is already complete.",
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
Fails if the node or drive still holds shards, or if the remaining voters would have no quorum.
With --force, the command shows which objects would be lost, and then abandons the shards. A
removal cannot be undone: the node's process exits, and the machine can rejoin only with a new data
directory.",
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
command re-encodes all other objects, which saves space or adds parity. It runs at the repair rate,
and continues after Ctrl-C.",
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
Each node begins a new pass at the scrub rate, and repair rebuilds any damaged shards. The scrub
continues after Ctrl-C.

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
An object is stored as K data and M parity shards, and survives the loss of any M of them. By
default, the profile depends on the number of nodes and drives. If the new profile has more parity,
existing objects are re-encoded automatically. Otherwise, run `hamster optimize` to re-encode them.

If a class of drives has too few drives for the profile, its objects get fewer data shards. The
command shows the profile of each class.",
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
If you change a node's labels, shards move so that they are again spread across zones and hosts.",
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
A tenant, such as 'alice-*', consists of all buckets whose names begin with a prefix. A folder,
such as home/alice/, consists of the keys in one bucket that begin with a prefix. Once you pass a
tenant or a folder to this command, the cluster tracks its exact usage, even if you set no limit.
Tenants cannot be nested, and neither can folders.

Versions, delete markers and open uploads count as objects. Versions, uploaded parts and metadata
count as bytes, but the first MiB of metadata is free. A write that would exceed a quota fails with
403 QuotaExceeded, but objects can still be deleted. A quota is tied to a name: you can set it
before creating the bucket, and it remains after the bucket is deleted.",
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
