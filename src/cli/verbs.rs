//! The table of verbs, with their help texts.

use clap::Args;

use super::{
    Verb, can_stop, encrypt, flags, help, init, join, metrics, quickstart, rotate_key, serve, status, token,
    tune, version,
};

/// The groups of verbs, in the order that help lists them.
pub const GROUPS: [&str; 5] = ["run", "observe", "operate", "security", "other"];

/// All verbs.
pub const VERBS: [Verb; 13] = [
    Verb {
        name: "quickstart",
        group: "run",
        summary: "Run a one-node cluster for trying Hamster",
        description: "\
Creates the cluster, a root credential and a bucket unless they exist, serves S3, and prints shell
lines that configure the aws CLI. Running it again keeps the data and the credential.

If HAMSTER_ACCESS_KEY_ID and HAMSTER_SECRET_ACCESS_KEY are set, they are the root credential.",
        examples: &[
            "hamster quickstart",
            "hamster quickstart --data-dir /data --s3 0.0.0.0:9000 --bucket photos --bucket backups",
        ],
        flags: |command| quickstart::Flags::augment_args(command).mut_arg("no_s3", |flag| flag.hide(true)),
        run: |matches, out| quickstart::run(flags(matches)?, out),
    },
    Verb {
        name: "init",
        group: "run",
        summary: "Create a new cluster with this node as its first member",
        description: "\
Writes the node's identity and the cluster's certificate authority to the data directory. Run it
once per cluster, then start the node with `hamster serve`. Other nodes use `hamster join`.",
        examples: &["hamster init --data-dir /var/lib/hamster --listen 192.0.2.1:7946 --zone rack-1"],
        flags: init::Flags::augment_args,
        run: |matches, out| init::run(&flags(matches)?, out),
    },
    Verb {
        name: "token",
        group: "run",
        summary: "Print a token that lets one node join the cluster",
        description: "\
Run it at any member. The token is a secret, admits one node, and expires. The member must be
running when the new node joins.",
        examples: &["hamster token --data-dir /var/lib/hamster --ttl 30m"],
        flags: token::Flags::augment_args,
        run: |matches, out| token::run(&flags(matches)?, out),
    },
    Verb {
        name: "join",
        group: "run",
        summary: "Add a new node to an existing cluster",
        description: "\
Run it on the new node, with a token from `hamster token`. It writes the node's identity to the data
directory. Then start the node with `hamster serve`. A join that failed can be repeated.",
        examples: &[
            "hamster join --data-dir /var/lib/hamster --listen 192.0.2.2:7946 --token-file token.txt",
            "hamster join --data-dir /var/lib/hamster --listen 192.0.2.4:7946 --token-file token.txt --replaces node-3",
        ],
        flags: join::Flags::augment_args,
        run: |matches, out| join::run(&flags(matches)?, out),
    },
    Verb {
        name: "serve",
        group: "run",
        summary: "Run a node",
        description: "\
Serves S3, the cluster port and the admin port from a data directory that `init` or `join` created.
With a token, it first joins the cluster if the directory holds no node. SIGTERM or Ctrl-C lets
requests finish and stops the node.

Set the root credential in HAMSTER_ACCESS_KEY_ID and HAMSTER_SECRET_ACCESS_KEY, or name files in the
same variables with the suffix _FILE. All nodes need the same credential.",
        examples: &[
            "hamster serve --data-dir /var/lib/hamster --s3 0.0.0.0:9000",
            "hamster serve --data-dir /var/lib/hamster --s3 0.0.0.0:443 --tls-cert chain.pem --tls-key key.pem",
        ],
        flags: serve::ServeFlags::augment_args,
        run: |matches, out| serve::run(flags(matches)?, out),
    },
    Verb {
        name: "status",
        group: "observe",
        summary: "Show the health of the cluster and the load of this node",
        description: "\
Asks the running node for the members, their health, degraded blobs and repair progress, and the
load of each of its cores. Rates and latencies cover the last 5 to 10 seconds.

  seen by    how many of the other responding nodes can reach the member
  lag        committed Raft entries that the member has not applied yet
  busy       share of time in which the cores ran tasks
  queues     operations that wait, by queue
  segments   data files, by class
  live       stored bytes that are still needed; `stored` is their sum over a node's cores
  dead       bytes of deleted small objects that compaction has not reclaimed yet",
        examples: &["hamster status --data-dir /var/lib/hamster", "hamster status --json"],
        flags: status::Flags::augment_args,
        run: |matches, out| status::run(&flags(matches)?, out),
    },
    Verb {
        name: "metrics",
        group: "observe",
        summary: "Print a running node's Prometheus metrics",
        description: "Prints the same text as /metrics on the admin port.",
        examples: &["hamster metrics --data-dir /var/lib/hamster"],
        flags: metrics::Flags::augment_args,
        run: |matches, out| metrics::run(&flags(matches)?, out),
    },
    Verb {
        name: "can-stop",
        group: "operate",
        summary: "Check whether a node can be stopped safely",
        description: "\
Says YES if the other nodes are ready, keep a quorum, and can read every object without the node.
It scans all metadata, which takes longer with more objects.

Exit code: 0 yes, 1 no, 2 wrong command line, 3 the node could not be asked.",
        examples: &["hamster can-stop --data-dir /var/lib/hamster --node node-2"],
        flags: can_stop::Flags::augment_args,
        run: |matches, out| can_stop::run(&flags(matches)?, out),
    },
    Verb {
        name: "tune",
        group: "operate",
        summary: "Show or change a running node's settings",
        description: "A change applies to this node only, and lasts until the node restarts.",
        examples: &["hamster tune --data-dir /var/lib/hamster --repair-rate 200MiB"],
        flags: tune::Flags::augment_args,
        run: |matches, out| tune::run(&flags(matches)?, out),
    },
    Verb {
        name: "encrypt",
        group: "security",
        summary: "Turn on encryption at rest for new objects",
        description: "\
First start every node with the same master key (see `hamster help serve`). Existing objects stay
unencrypted. Encryption cannot be turned off, and encrypted objects are lost without the master key.",
        examples: &["hamster encrypt --data-dir /var/lib/hamster"],
        flags: encrypt::Flags::augment_args,
        run: |matches, out| encrypt::run(&flags(matches)?, out),
    },
    Verb {
        name: "rotate-key",
        group: "security",
        summary: "Replace the master key",
        description: "\
First restart every node with both keys: --master-key-file OLD --new-master-key-file NEW. The cluster
rewraps the objects' data keys; it does not rewrite their bytes. The command waits until no object
needs the old key. Ctrl-C stops only the waiting.",
        examples: &["hamster rotate-key --data-dir /var/lib/hamster"],
        flags: rotate_key::Flags::augment_args,
        run: |matches, out| rotate_key::run(&flags(matches)?, out),
    },
    Verb {
        name: "version",
        group: "other",
        summary: "Print the version",
        description: "Prints the version of this binary. `hamster status` shows the versions of the nodes.",
        examples: &["hamster version"],
        flags: |command| command,
        run: version,
    },
    Verb {
        name: "help",
        group: "other",
        summary: "List the verbs, or explain one",
        description: "A flag can be written with two dashes or with one: --data-dir or -data-dir.",
        examples: &["hamster help serve"],
        flags: |command| command.arg(clap::Arg::new("verb").help("The verb to explain")),
        run: help,
    },
];
