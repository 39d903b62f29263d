//! The verbs that save and restore the metadata.

use clap::Args;

use crate::cli::{Verb, backup, flags, recover};

/// The verbs of the group `data`.
pub const VERBS: [Verb; 2] = [
    Verb {
        name: "backup",
        group: "data",
        summary: "Write a backup of the metadata while the cluster runs",
        description: "\
The file has all buckets, object names, versions, locks and settings at one moment, and says where the
shards are. It has neither object data nor any private key. `hamster recover --from` restores it beside
the surviving drives. Each node also keeps its four latest backups in `backups/` on its drives.",
        examples: &["hamster backup /mnt/safe/hamster.backup --data-dir /var/lib/hamster"],
        flags: backup::Flags::augment_args,
        run: |matches, out| backup::run(&flags(matches)?, out),
    },
    Verb {
        name: "recover",
        group: "data",
        summary: "Restart a cluster that has lost its quorum or its metadata for good",
        description: "\
Stop all surviving nodes, and run it on one of them. It explains what would be lost and exits with 2;
with --force it makes that node the only voter. The other survivors return with `hamster join --readmit`.
Do not use it while the missing nodes may come back: a cluster with a quorum needs no recovery.",
        examples: &[
            "hamster recover --data-dir /var/lib/hamster",
            "hamster recover --data-dir /var/lib/hamster --force",
            "hamster recover --data-dir /var/lib/hamster --from hamster.backup --drive /mnt/d1 --drive /mnt/d2 --force",
            "hamster recover --data-dir /var/lib/hamster --confirm",
        ],
        flags: recover::Flags::augment_args,
        run: |matches, out| recover::run(&flags(matches)?, out),
    },
];
