//! The commands that create, run and secure a cluster.

use clap::Args;

use super::{Command, flags};
use crate::cli::access::{audit, key};
use crate::cli::apply;
use crate::cli::cluster::{encrypt, rotate_ca, rotate_key, token};
use crate::cli::node::{init, join, quickstart, serve};
use crate::cli::remote::Connection;

/// The commands that create and run nodes.
pub const SETUP: &[Command] = &[
    Command {
        name: "serve",
        summary: "Run a node",
        description: "\
Runs the node in a data directory that `init` or `join` created, until SIGTERM or Ctrl-C. If you
give a token, a new node first joins the cluster.

Set the root credentials in HAMSTER_ACCESS_KEY_ID and HAMSTER_SECRET_ACCESS_KEY. To read them from
files instead, add the suffix _FILE to these variables. All nodes need the same credentials.

With --peer and HAMSTER_CLUSTER_SECRET, nodes form a cluster without `init` and tokens. Give every
node the same list of peers. The first node in the list creates the cluster once all the others
have confirmed that they are empty.

Certificates are reloaded when their files change.",
        examples: &[
            "hamster serve --data-dir /var/lib/hamster --s3 :9000",
            "hamster serve --s3 :443 --tls-cert chain.pem --tls-key key.pem",
        ],
        flags: |parser| serve::with_short_help(serve::ServeFlags::augment_args(parser)),
        run: |matches, out| serve::run(flags(matches)?, out),
    },
    Command {
        name: "quickstart",
        summary: "Run a one-node cluster for trying Hamster",
        description: "\
Creates a cluster, root credentials and a bucket, unless they already exist. It then serves S3, and
prints shell commands that configure the aws CLI. To choose the credentials yourself, set
HAMSTER_ACCESS_KEY_ID and HAMSTER_SECRET_ACCESS_KEY.",
        examples: &[
            "hamster quickstart",
            "hamster quickstart --data-dir /data --s3 :9000 --bucket photos --bucket backups",
            "hamster quickstart --apply hamster.toml",
        ],
        flags: |parser| {
            let parser = quickstart::Flags::augment_args(parser);
            serve::with_short_help(parser).mut_arg("no_s3", |flag| flag.hide(true))
        },
        run: |matches, out| quickstart::run(flags(matches)?, out),
    },
    Command {
        name: "apply",
        summary: "Set up buckets, keys and targets from a file",
        description: "\
Checks the whole file, and then changes only what differs: new secrets and restrictions first, and
grants last. Anything that the file does not mention stays as it is. The command never deletes a
bucket or enables a disabled key. If it is interrupted, run it again. The file is TOML:

  [buckets.photos]
  versioning = true

  [keys.gallery]
  access-key-id = \"gallery\"
  secret = { env = \"GALLERY_SECRET\" }
  read = [\"photos\"]

If a change conflicts with the state of the cluster, the command skips that change and the grants
that rely on it, makes all other changes, and then fails. Credentials that were revoked or replaced
are restored only with --revive.",
        examples: &[
            "hamster apply hamster.toml --dry-run",
            "hamster apply hamster.toml --endpoint https://node-1.example.com:9001",
            "hamster apply --export",
        ],
        flags: apply::Flags::augment_args,
        run: |matches, out| apply::run(&flags(matches)?, out),
    },
    Command {
        name: "init",
        summary: "Create a new cluster with this node as its first member",
        description: "\
Writes the node's identity and the cluster's certificate authority to the data directory. Run it
once per cluster, then start the node with `hamster serve`. Other nodes use `hamster join`.",
        examples: &[
            "hamster init --data-dir /var/lib/hamster --listen 192.0.2.1:7946 --zone rack-1",
        ],
        flags: init::Flags::augment_args,
        run: |matches, out| init::run(&flags(matches)?, out),
    },
    Command {
        name: "token",
        summary: "Print a token that lets one node join the cluster",
        description: "\
Run this command on any member. The token is a secret, admits one node, and expires. The member
need not be running when you create the token, but must be running when the new node joins.",
        examples: &["hamster token --data-dir /var/lib/hamster --ttl 14d"],
        flags: token::Flags::augment_args,
        run: |matches, out| token::run(&flags(matches)?, out),
    },
    Command {
        name: "join",
        summary: "Add a new node to an existing cluster",
        description: "\
Run this command on the new node, with a token from `hamster token`. Then start the node with
`hamster serve`. If a join fails, you can repeat it.

With --readmit, a stopped member rejoins: it keeps its shards, and fetches the metadata from the
cluster. Use --readmit after `hamster recover` on another node, or if the data directory is stale
or lost.",
        examples: &[
            "hamster join --data-dir /var/lib/hamster --listen 192.0.2.2:7946 --token-file token.txt",
            "hamster join --listen 192.0.2.4:7946 --token-file token.txt --replaces node-3",
            "hamster join --token-file token.txt --readmit",
        ],
        flags: join::Flags::augment_args,
        run: |matches, out| join::run(&flags(matches)?, out),
    },
];

/// The commands that manage keys.
pub const SECURITY: &[Command] = &[
    Command {
        name: "key",
        summary: "Manage the access keys of applications and people",
        description: "\
A key can do only what its permissions or a bucket's policy allow. Its secret is shown only once.
When the command returns, the change is in effect on all nodes.",
        examples: &[
            "hamster key create gallery --read photos --write photos",
            "hamster key create backup --policy append-only.json --expires 365d --json",
            "hamster key check gallery s3:GetObject photos/cat.jpg",
            "hamster key rotate gallery --grace 24h",
            "hamster key revoke gallery",
        ],
        flags: key::Flags::augment_args,
        run: |matches, out| key::run(flags(matches)?, out),
    },
    Command {
        name: "audit",
        summary: "List who has changed keys, buckets and the cluster",
        description: "\
Each line has the time, the route by which the request arrived, the caller, the change and its new
values. The records are stored together with the changes, so every node lists the same records.
Reads and writes of objects are not recorded.",
        examples: &[
            "hamster audit --data-dir /var/lib/hamster",
            "hamster audit --about photos",
            "hamster audit --key gallery --since 2027-01-02T14:00:00Z --json",
        ],
        flags: audit::Flags::augment_args,
        run: |matches, out| audit::run(flags(matches)?, out),
    },
    Command {
        name: "encrypt",
        summary: "Turn on encryption at rest for new objects",
        description: "\
First start every node with the same master key (see `hamster help serve`). Existing objects stay
unencrypted. Encryption cannot be turned off, and encrypted objects are lost without the master key.",
        examples: &["hamster encrypt --data-dir /var/lib/hamster"],
        flags: Connection::augment_args,
        run: |matches, out| encrypt::run(&flags(matches)?, out),
    },
    Command {
        name: "rotate-key",
        summary: "Replace the master key",
        description: "\
First restart every node with both keys: --master-key-file OLD --new-master-key-file NEW. The
cluster re-encrypts each object's data key, without rewriting the object. The command waits until
no object needs the old key. The rotation continues after Ctrl-C.",
        examples: &["hamster rotate-key --data-dir /var/lib/hamster"],
        flags: Connection::augment_args,
        run: |matches, out| rotate_key::run(&flags(matches)?, out),
    },
    Command {
        name: "rotate-ca",
        summary: "Replace the certificate authority of the cluster port",
        description: "\
Run this command after removing a machine that you no longer trust, or if ca.key is lost or leaked.
No node needs to restart, but every member must be up. The rotation continues after Ctrl-C; run the
command again to watch it.",
        examples: &["hamster rotate-ca --data-dir /var/lib/hamster"],
        flags: rotate_ca::Flags::augment_args,
        run: |matches, out| rotate_ca::run(&flags(matches)?, out),
    },
];
