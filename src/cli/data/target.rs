//! `hamster target`: manages the destinations of notifications and replication.

use std::path::PathBuf;

use hamster_node::admin::api::{
    AcknowledgeGaps, AddTarget, DiscardNotifications, Empty, GapRequest, KafkaSettings,
    ListTargets, RemoveTarget, RulesRequest, S3Settings, Sasl, TargetName, TargetReport,
    TargetRequest, TestRequest, TestTarget, UpdateTarget, WebhookSettings,
};
use hamster_node::error::{Error, Result};
use hamster_node::health::report::json_name;
use hamster_node::text::{bytes, counted};

use super::replication;
use crate::cli::Out;
use crate::cli::access::key;
use crate::cli::cluster::status::page::Page;
use crate::cli::cluster::status::rules::write_rules;
use crate::cli::remote::Remote;
use crate::cli::values::{parse_switch, size_or};

/// The flags of `target`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Add a webhook, a Kafka topic or an S3 server
    Add(Settings),
    /// Change the settings of a target; its backlog goes to the new address
    Update(Settings),
    /// List all targets
    List,
    /// Show a target, and the progress of its rules
    Show {
        /// Name of the target
        name: String,
    },
    /// Send a test message, or check the credentials at an S3 server
    Test {
        /// Name of the target
        name: String,
        /// Also check this bucket of the S3 server
        #[arg(long, value_name = "NAME")]
        bucket: Option<String>,
    },
    /// Clear the warning that a target has missed changes
    Acknowledge(Selection),
    /// Discard the notifications that a target has not accepted yet
    Discard {
        #[command(flatten)]
        selection: Selection,
        /// Confirm that the notifications will never be delivered
        #[arg(long)]
        yes: bool,
    },
    /// Remove a target that no rule uses
    Remove {
        /// Name of the target
        name: String,
    },
}

#[derive(clap::Args)]
struct Selection {
    /// Name of the target
    name: String,
    /// Apply only to the rules of this bucket
    #[arg(long, value_name = "NAME")]
    bucket: Option<String>,
}

#[derive(clap::Args)]
struct Settings {
    /// Name of the target
    name: String,
    /// File with the webhook's bearer token, the SASL password or the secret access key; - for standard input
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Remove the target's secret
    #[arg(long, conflicts_with = "secret_file")]
    no_secret: bool,
    /// File with the CA certificates for the target's TLS, or `system` [default: system]
    #[arg(long, value_name = "FILE")]
    target_ca: Option<PathBuf>,
    /// Let non-admin keys send the notifications of this bucket to the target, or of all buckets with '*'; repeatable.
    /// With update, this replaces the earlier list
    #[arg(long, value_name = "BUCKET", value_delimiter = ',')]
    open_to: Vec<String>,
    /// Undo --open-to; the existing rules stay
    #[arg(long, conflicts_with = "open_to")]
    close: bool,
    /// URL that receives a POST for each notification; only its host is ever shown
    #[arg(long, value_name = "URL", help_heading = "Webhook")]
    webhook: Option<String>,
    /// Maximum number of notifications in one POST [default: 1]
    #[arg(long, value_name = "N", help_heading = "Webhook")]
    batch: Option<u32>,
    /// Replace the key that signs the requests
    #[arg(long, help_heading = "Webhook")]
    new_signing_key: bool,
    /// Bootstrap broker; repeatable. With update, this replaces the earlier list
    #[arg(
        long,
        value_name = "HOST:PORT",
        value_delimiter = ',',
        help_heading = "Kafka"
    )]
    kafka: Vec<String>,
    /// Topic, which must exist
    #[arg(long, value_name = "NAME", help_heading = "Kafka")]
    topic: Option<String>,
    /// Whether the brokers use TLS [default: off]
    #[arg(long, value_name = "on|off", value_parser = parse_switch, help_heading = "Kafka")]
    tls: Option<bool>,
    /// SASL mechanism [default: none]
    #[arg(long, value_name = "NAME", help_heading = "Kafka")]
    sasl: Option<Sasl>,
    /// User for SASL
    #[arg(long, value_name = "NAME", help_heading = "Kafka")]
    user: Option<String>,
    /// URL of the S3 server that receives replicas
    #[arg(long, value_name = "URL", help_heading = "S3")]
    s3: Option<String>,
    /// Access key id at that server
    #[arg(long, value_name = "ID", help_heading = "S3")]
    access_key_id: Option<String>,
    /// Region of that server [default: us-east-1]
    #[arg(long, value_name = "NAME", help_heading = "S3")]
    region: Option<String>,
    /// Maximum bytes per second to that server (at least 256KiB), or none [default: none]
    #[arg(long, value_name = "SIZE", value_parser = size_or("none"), help_heading = "S3")]
    bandwidth: Option<u64>,
    /// Whether objects that are encrypted in this cluster may be stored unencrypted on that server [default: off]
    #[arg(long, value_name = "on|off", value_parser = parse_switch, help_heading = "S3")]
    allow_unencrypted: Option<bool>,
}

/// Returns the settings, or `None` if no flag has set any of them.
fn if_given<T: Default + PartialEq>(settings: T) -> Option<T> {
    (settings != T::default()).then_some(settings)
}

impl Settings {
    fn request(self) -> Result<TargetRequest> {
        let secret = match &self.secret_file {
            Some(path) => Some(key::read(path)?.trim_end_matches(['\r', '\n']).to_owned()),
            None => self.no_secret.then(String::new),
        };
        let ca = match &self.target_ca {
            Some(path) if path.as_os_str() == "system" => Some(String::new()),
            Some(path) => Some(key::read(path)?),
            None => None,
        };

        Ok(TargetRequest {
            name: self.name,
            webhook: if_given(WebhookSettings {
                url: self.webhook.map(Into::into),
                batch: self.batch,
                new_signing_key: self.new_signing_key,
            }),
            kafka: if_given(KafkaSettings {
                brokers: self.kafka,
                topic: self.topic,
                tls: self.tls,
                sasl: self.sasl,
                user: self.user,
            }),
            s3: if_given(S3Settings {
                endpoint: self.s3,
                region: self.region,
                access_key_id: self.access_key_id,
                bandwidth: self.bandwidth,
                allow_unencrypted: self.allow_unencrypted,
            }),
            secret: secret.map(Into::into),
            ca,
            open_to: self.open_to,
            close: self.close,
        })
    }
}

impl Selection {
    fn request(self, confirmed: bool) -> GapRequest {
        GapRequest {
            target: self.name,
            bucket: self.bucket,
            confirmed,
        }
    }
}

/// Runs an action.
pub fn run(Flags { remote, action }: Flags, out: Out<'_>) -> Result<()> {
    match action {
        Action::Add(settings) => print_saved(
            &remote,
            &remote.call::<AddTarget>(&settings.request()?)?,
            out,
        ),
        Action::Update(settings) => print_saved(
            &remote,
            &remote.call::<UpdateTarget>(&settings.request()?)?,
            out,
        ),
        Action::List => {
            let list = remote.call::<ListTargets>(&Empty {})?;
            let row = |target: &TargetReport| {
                [
                    target.name.clone(),
                    target.kind.clone(),
                    target.address.clone(),
                    target.rules.to_string(),
                ]
            };

            let mut page = Page::default();
            page.table(
                ["target", "kind", "address", "rules"],
                list.targets.iter().map(row),
            );
            remote.print(out, &list, page.text.trim_start())
        }
        Action::Show { name } => show(&remote, name, out),
        Action::Test { name, bucket } => {
            let report = remote.call::<TestTarget>(&TestRequest {
                name: name.clone(),
                bucket,
            })?;

            if report.is_working || remote.json {
                remote.print(
                    out,
                    &report,
                    &format!("The target {name} works: {}.", report.result),
                )?;
            }
            if !report.is_working {
                return Err(Error::failed(format!(
                    "the target {name} does not work: {}",
                    report.result
                )));
            }
            Ok(())
        }
        Action::Acknowledge(selection) => {
            let report = remote.call::<AcknowledgeGaps>(&selection.request(false))?;
            remote.print(
                out,
                &report,
                &format!(
                    "Cleared the warning about missed changes for {}.",
                    counted(report.rules, "rule")
                ),
            )
        }
        Action::Discard { selection, yes } => {
            let report = remote.call::<DiscardNotifications>(&selection.request(yes))?;
            remote.print(
                out,
                &report,
                &format!(
                    "Discarded the notifications of {}.",
                    counted(report.changes, "change")
                ),
            )
        }
        Action::Remove { name } => {
            let removed = remote.call::<RemoveTarget>(&TargetName { name })?;
            remote.print(
                out,
                &removed,
                &format!("Removed the target {}.", removed.name),
            )
        }
    }
}

fn print_saved(remote: &Remote, target: &TargetReport, out: Out<'_>) -> Result<()> {
    let mut text = describe(target);
    if target.signing_key.is_some() {
        text.push_str("\nSave the signing key now: it is not shown again.");
    }
    text += &format!(
        "\nTry the target with `hamster target test {}`.",
        target.name
    );
    remote.print(out, target, &text)
}

fn show(remote: &Remote, name: String, out: Out<'_>) -> Result<()> {
    let request = RulesRequest {
        target: Some(name.clone()),
        ..RulesRequest::default()
    };
    let rules = replication::all_rules(remote, request)?;

    let mut targets = remote.call::<ListTargets>(&Empty {})?.targets.into_iter();
    let target = targets.find(|target| target.name == name);
    let target =
        target.ok_or_else(|| Error::failed(format!("the target {name} has just been removed")))?;

    let mut page = Page::default();
    page.text = describe(&target);
    write_rules(&mut page, &rules);
    replication::write_details(&mut page, &rules);
    remote.print(
        out,
        &serde_json::json!({"target": target, "rules": rules}),
        &page.text,
    )
}

fn describe(target: &TargetReport) -> String {
    let kafka = target.kafka.clone().unwrap_or_default();
    let server = target.s3.clone().unwrap_or_default();
    let fields = [
        ("name", Some(target.name.clone())),
        ("kind", Some(target.kind.clone())),
        ("ARN", Some(target.arn.clone())),
        ("address", Some(target.address.clone())),
        ("batch", target.batch.map(|batch| batch.to_string())),
        (
            "SASL",
            kafka
                .user
                .as_ref()
                .map(|user| format!("{} as {user}", json_name(kafka.sasl.unwrap_or_default()))),
        ),
        ("topic", kafka.topic),
        (
            "TLS",
            kafka
                .tls
                .map(|tls| if tls { "on" } else { "off" }.to_owned()),
        ),
        ("region", server.region),
        ("access key id", server.access_key_id),
        (
            "bandwidth",
            server.bandwidth.map(|rate| format!("{}/s", bytes(rate))),
        ),
        (
            "unencrypted",
            (server.allow_unencrypted == Some(true)).then(|| "allowed".to_owned()),
        ),
        (
            "CA",
            target.has_ca.then(|| "custom (--target-ca)".to_owned()),
        ),
        (
            "open to",
            (!target.open_to.is_empty()).then(|| target.open_to.join(", ")),
        ),
        ("signing key", target.signing_key.clone()),
    ];

    let mut text = String::new();
    for (label, value) in fields {
        if let Some(value) = value {
            text += &format!("{label:<15}{value}\n");
        }
    }
    text
}
