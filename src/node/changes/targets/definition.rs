//! Applies a request to the definition of a target, and checks the result.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Uri;
use http::uri::Authority;
use raft::state::record::{
    KafkaServer, S3Server, SaslMechanism, TargetRecord, TargetServer, WebhookServer,
    is_valid_target_name,
};
use s3::name::BucketName;

use super::{KafkaSettings, S3Settings, TargetRequest, WebhookSettings};
use crate::changes::destination::{Target, TargetSecrets};
use crate::config::REGION;
use crate::endpoint::Endpoint;
use crate::text::{bytes, quoted};
use crate::tls::certificates;

const BATCH_MAX: u32 = 1000;
/// The lowest bandwidth limit, in bytes per second. Many copies share the bandwidth, and servers drop a transfer that
/// is much slower than 1 KiB per second.
const BANDWIDTH_MIN: u64 = 256 << 10;
/// The maximum length of a URL, a secret or a name, in bytes.
const TEXT_BYTES_MAX: usize = 4096;
/// The maximum number of brokers, and of buckets that a target is open to.
const LIST_MAX: usize = 100;

/// Checks the name of a new target.
pub(crate) fn check_name(name: &str) -> Result<(), String> {
    if is_valid_target_name(name) {
        return Ok(());
    }
    Err(format!(
        "{} cannot be the name of a target: use 1 to 64 letters, digits, hyphens and underscores",
        quoted(name)
    ))
}

/// Applies a request to a target, and returns the result. `secrets` are empty if the target is new, or if its secrets
/// cannot be decrypted.
///
/// # Errors
/// Returns what is wrong with the request, with the operator's next step. The text never contains a secret.
pub(crate) fn change(
    mut record: TargetRecord,
    mut secrets: TargetSecrets,
    request: TargetRequest,
) -> Result<Target, String> {
    let old_server = record.server.take();
    let old_receiver = receiver_of_secret(old_server.as_ref(), &secrets);
    let server = match (old_server, request.webhook, request.kafka, request.s3) {
        (None, Some(settings), None, None) => {
            webhook(WebhookServer::default(), settings, &mut secrets)?
        }
        (None, None, Some(settings), None) => kafka(KafkaServer::default(), settings)?,
        (None, None, None, Some(settings)) => s3(S3Server::default(), settings)?,
        (Some(TargetServer::Webhook(old)), settings, None, None) => {
            webhook(old, settings.unwrap_or_default(), &mut secrets)?
        }
        (Some(TargetServer::Kafka(old)), None, settings, None) => {
            kafka(old, settings.unwrap_or_default())?
        }
        (Some(TargetServer::S3(old)), None, None, settings) => {
            s3(old, settings.unwrap_or_default())?
        }
        (None, ..) => {
            return Err(
                "a target needs exactly one of --webhook, --kafka and --s3, and \
                 only the flags of that kind"
                    .to_owned(),
            );
        }
        (Some(_), ..) => {
            return Err(
                "the kind of a target cannot be changed: give only the flags \
                 of its kind, or add another target"
                    .to_owned(),
            );
        }
    };

    match request.secret {
        Some(secret) => secrets.password = secret.expose().to_owned(),
        // Require the secret again if its receiver changes. Otherwise an administrator could read it, by having it sent
        // to a server of their own.
        None if !secrets.password.is_empty()
            && receiver_of_secret(Some(&server), &secrets) != old_receiver =>
        {
            return Err(
                "the secret would be sent elsewhere: give it again with --secret-file, or \
                 remove it with --no-secret"
                    .to_owned(),
            );
        }
        None => {}
    }
    check_secret(&server, &secrets.password)?;
    record.server = Some(server);

    if let Some(ca) = request.ca {
        if !ca.is_empty() {
            certificates(ca.as_bytes())
                .map_err(|error| format!("the CA certificates are not valid: {error}"))?;
        }
        record.ca = ca;
    }
    if request.close || !request.open_to.is_empty() {
        check_open_to(&record, &request.open_to, request.close)?;
        record.open_to = request.open_to;
    }

    Ok(Target { record, secrets })
}

/// Returns the settings that decide who receives a target's secret. An S3 server receives only signatures that are made
/// with it.
fn receiver_of_secret(server: Option<&TargetServer>, secrets: &TargetSecrets) -> String {
    match server {
        Some(TargetServer::Webhook(_)) => secrets.url.clone(),
        Some(TargetServer::Kafka(kafka)) => {
            format!("{:?} {} {}", kafka.brokers, kafka.has_tls, kafka.sasl)
        }
        Some(TargetServer::S3(server)) => format!("{} {}", server.endpoint, server.access_key_id),
        None => String::new(),
    }
}

fn check_text(what: &str, text: &str) -> Result<(), String> {
    if text.is_empty()
        || text.len() > TEXT_BYTES_MAX
        || !text.bytes().all(|byte| matches!(byte, b' '..=b'~'))
    {
        return Err(format!(
            "{what} must have 1 to {TEXT_BYTES_MAX} printable ASCII characters"
        ));
    }
    Ok(())
}

fn check_secret(server: &TargetServer, secret: &str) -> Result<(), String> {
    let is_needed = match server {
        TargetServer::Webhook(_) => !secret.is_empty(),
        TargetServer::Kafka(kafka) => kafka.sasl() != SaslMechanism::None,
        TargetServer::S3(_) => true,
    };
    match (is_needed, secret.is_empty()) {
        (true, true) => Err("this target needs a secret: give it with --secret-file".to_owned()),
        (true, false) => check_text("the secret", secret),
        (false, false) => {
            Err("Kafka uses a secret only with --sasl: give --sasl or --no-secret".to_owned())
        }
        (false, true) => Ok(()),
    }
}

fn check_open_to(record: &TargetRecord, buckets: &[String], closes: bool) -> Result<(), String> {
    if record.is_s3() {
        return Err(
            "only administrators may set up replication, so an S3 target cannot be opened"
                .to_owned(),
        );
    }
    if buckets.len() > LIST_MAX || (closes && !buckets.is_empty()) {
        return Err(format!(
            "give either --close, or at most {LIST_MAX} buckets with --open-to"
        ));
    }

    match buckets
        .iter()
        .find(|bucket| *bucket != "*" && BucketName::parse(bucket).is_err())
    {
        Some(bucket) => Err(format!(
            "--open-to {} is neither the name of a bucket nor *",
            quoted(bucket)
        )),
        None => Ok(()),
    }
}

fn webhook(
    mut server: WebhookServer,
    settings: WebhookSettings,
    secrets: &mut TargetSecrets,
) -> Result<TargetServer, String> {
    if let Some(url) = settings.url {
        secrets.url = url.expose().to_owned();
    }
    let origin = origin_of(&secrets.url).filter(|_| secrets.url.len() <= TEXT_BYTES_MAX);
    server.origin = origin.ok_or(
        "--webhook needs an http or https URL without a user name, such \
         as https://app.example.com/events",
    )?;

    server.batch = settings.batch.unwrap_or(server.batch.max(1));
    if !(1..=BATCH_MAX).contains(&server.batch) {
        return Err(format!("--batch must be between 1 and {BATCH_MAX}"));
    }

    if settings.new_signing_key || secrets.signing_key.is_empty() {
        let mut key = [0; 32];
        engine::io::fill_random(&mut key);
        secrets.signing_key = format!("whsec_{}", STANDARD.encode(key));
    }
    Ok(TargetServer::Webhook(server))
}

fn origin_of(url: &str) -> Option<String> {
    let uri: Uri = url.parse().ok()?;
    let endpoint: Endpoint = format!("{}://{}", uri.scheme_str()?, uri.authority()?)
        .parse()
        .ok()?;
    Some(endpoint.to_string())
}

fn kafka(mut server: KafkaServer, settings: KafkaSettings) -> Result<TargetServer, String> {
    if let Some(sasl) = settings.sasl {
        server.set_sasl(sasl.into());
    }
    if !settings.brokers.is_empty() {
        server.brokers = settings.brokers;
    }
    server.topic = settings.topic.unwrap_or(server.topic);
    server.has_tls = settings.tls.unwrap_or(server.has_tls);
    server.user = settings.user.unwrap_or(server.user);

    let is_broker = |text: &String| {
        !text.contains('@')
            && text
                .parse::<Authority>()
                .is_ok_and(|address| address.port().is_some())
    };
    if !(1..=LIST_MAX).contains(&server.brokers.len()) || !server.brokers.iter().all(is_broker) {
        return Err(format!(
            "--kafka needs 1 to {LIST_MAX} brokers, each as HOST:PORT"
        ));
    }

    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    if !(1..=249).contains(&server.topic.len()) || !server.topic.bytes().all(is_allowed) {
        return Err(
            "--topic needs 1 to 249 letters, digits, dots, hyphens and underscores".to_owned(),
        );
    }

    if server.sasl() == SaslMechanism::None {
        server.user.clear();
    } else {
        check_text("--user", &server.user)?;
    }
    Ok(TargetServer::Kafka(server))
}

fn s3(mut server: S3Server, settings: S3Settings) -> Result<TargetServer, String> {
    let endpoint: Result<Endpoint, _> = settings.endpoint.unwrap_or(server.endpoint).parse();
    server.endpoint = endpoint
        .map_err(|why| format!("--s3 is not the URL of a server: {why}"))?
        .to_string();

    if server.region.is_empty() {
        REGION.clone_into(&mut server.region);
    }
    server.region = settings.region.unwrap_or(server.region);
    server.access_key_id = settings.access_key_id.unwrap_or(server.access_key_id);
    server.bandwidth = settings.bandwidth.unwrap_or(server.bandwidth);
    server.allows_unencrypted = settings
        .allow_unencrypted
        .unwrap_or(server.allows_unencrypted);

    check_text("--s3", &server.endpoint)?;
    check_text("--region", &server.region)?;
    check_text("--access-key-id", &server.access_key_id)?;
    if (1..BANDWIDTH_MIN).contains(&server.bandwidth) {
        return Err(format!(
            "--bandwidth must be at least {} per second, or none",
            bytes(BANDWIDTH_MIN)
        ));
    }
    Ok(TargetServer::S3(server))
}
