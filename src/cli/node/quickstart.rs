//! `hamster quickstart`: creates and serves a one-node cluster, and prints shell lines that
//! configure a client.
//!
//! A second run keeps the credentials and the data.

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;

use hamster_node::admin::default_cors;
use hamster_node::cluster::client::dial_address;
use hamster_node::config::credentials;
use hamster_node::config::credentials::Credentials;
use hamster_node::data_dir::{Addresses, DataDir, user};
use hamster_node::error::{Error, Result};
use hamster_node::identity::NodeRecord;
use hamster_node::recovery::automatic;
use hamster_node::recovery::phase;
use hamster_node::{config, identity, startup};

use super::{init, serve};
use crate::cli::Out;
use crate::cli::apply::at_start;
use crate::cli::environment::environment;
use crate::cli::values::parse_bucket;

/// The bucket that is created if no flag says otherwise.
const FIRST_BUCKET: &str = "first-bucket";

/// The flags of `quickstart`.
#[derive(clap::Args)]
#[group(id = "quickstart")]
pub struct Flags {
    /// Create this bucket unless it exists; repeatable [default: first-bucket, unless --apply is given]
    #[arg(long, value_name = "NAME", value_parser = parse_bucket)]
    bucket: Vec<String>,
    /// Do not create a bucket
    #[arg(long, conflicts_with = "bucket")]
    no_bucket: bool,
    /// Apply this file at every startup, before the node serves requests; repeatable. See `hamster help apply`
    #[arg(long, value_name = "FILE")]
    apply: Vec<PathBuf>,
    /// Set the cluster's default CORS rule, as `hamster tune --default-cors` does; repeatable
    #[arg(long, value_name = "ORIGIN|off")]
    default_cors: Vec<String>,
    /// Turn MinIO compatibility on, as `hamster tune --minio-compat on` does
    #[arg(long)]
    minio_compat: bool,
    #[command(flatten)]
    serve: serve::Flags,
    #[command(flatten)]
    labels: init::Labels,
}

/// Creates the cluster if there is none, and serves.
pub fn run(flags: Flags, _out: Out<'_>) -> Result<()> {
    let config = serve::config(flags.serve)?;
    let mut buckets = flags.bucket;
    if buckets.is_empty() && !flags.no_bucket && flags.apply.is_empty() {
        buckets.push(FIRST_BUCKET.to_owned());
    }
    let default_cors = if flags.default_cors.is_empty() {
        None
    } else {
        Some(default_cors::rules(&flags.default_cors).map_err(Error::usage)?)
    };

    if config.s3.is_empty() {
        return Err(Error::usage(
            "quickstart needs the S3 port: omit --no-s3, or run `hamster serve`",
        ));
    }
    if environment("HAMSTER_TOKEN").is_some() || environment("HAMSTER_TOKEN_FILE").is_some() {
        return Err(Error::usage(
            "quickstart creates a cluster of its own, but a join token is set: run `hamster \
             serve` to join, or unset HAMSTER_TOKEN and HAMSTER_TOKEN_FILE",
        ));
    }

    let declarations = at_start::read(&flags.apply, &config)?;
    startup::begin(&config)?;
    automatic::restore_if_lost(&config)?;
    user::refuse_root(&config.data_dir, &config.drives)?;

    let data = DataDir::lock(&config.data_dir)?;
    if !identity::exists(data.path()) {
        let listen = config.listen.unwrap_or(config::LISTEN_ADDRESS);
        let record = flags.labels.record(listen, config.advertise.as_deref())?;
        phase::init(
            &data,
            &NodeRecord {
                cluster_name: "hamster".to_owned(),
                ..record
            },
        )?;
    }

    let given_credentials = credentials::from_environment(environment)?;
    let is_given = given_credentials.is_some();
    let credentials = match given_credentials {
        Some(credentials) => credentials,
        None => credentials::quickstart(data.path())?,
    };
    // Do not print a secret that the operator supplied, because the output of a container often goes to a log.
    let credentials_to_print = if is_given {
        None
    } else {
        Some(credentials.clone())
    };

    let region = config.settings.region.clone();
    let s3_scheme = scheme(config.tls.as_ref());
    let bucket = buckets.first().map_or("BUCKET", String::as_str).to_owned();
    let console_scheme = scheme(config.admin_tls.as_ref());
    let on_ready = Box::new(move |addresses: &Addresses| {
        if let Some(address) = addresses.s3.first() {
            // This is the only place that prints the secret.
            let _ = write!(
                std::io::stdout(),
                "# The console is at {console_scheme}://{}; sign in with the credentials below.\n{}",
                dial_address(addresses.admin),
                instructions(
                    *address,
                    s3_scheme,
                    &region,
                    &bucket,
                    credentials_to_print.as_ref()
                )
            );
        }
    });

    let credentials = credentials::accepted(credentials, environment)?;
    let mut launch = super::launch(on_ready);
    launch.buckets = buckets;
    // Scripts treat any response to a health check as the signal to begin, and do not retry. So open the S3 port only
    // once the buckets and settings exist.
    launch.opens_s3_late = true;
    launch.default_cors = default_cors;
    launch.set_up = at_start::spawn(declarations, data.path())?;
    launch.enables_minio_compat = flags.minio_compat;
    super::run(config, data, credentials, launch)
}

fn scheme(tls: Option<&config::TlsFiles>) -> &'static str {
    if tls.is_some() { "https" } else { "http" }
}

/// Returns shell export lines and example commands. The whole text can be pasted into a shell.
fn instructions(
    address: SocketAddr,
    scheme: &str,
    region: &str,
    bucket: &str,
    generated: Option<&Credentials>,
) -> String {
    let credential = match generated {
        Some(Credentials {
            access_key_id,
            secret_access_key,
        }) => format!(
            "export AWS_ACCESS_KEY_ID={access_key_id}\nexport AWS_SECRET_ACCESS_KEY={}",
            secret_access_key.as_str()
        ),
        None => {
            "# Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY to the root credentials that you gave Hamster."
                .to_owned()
        }
    };

    let endpoint = dial_address(address);
    format!(
        "\
# Hamster serves S3 on {scheme}://{endpoint}. In another terminal, paste:

{credential}
export AWS_ENDPOINT_URL={scheme}://{endpoint}
export AWS_REGION={region}
export AWS_DEFAULT_REGION={region}

# and try:

aws s3 cp /etc/os-release s3://{bucket}/hello.txt
aws s3 ls s3://{bucket}/
aws s3 cp s3://{bucket}/hello.txt -

# Ctrl-C stops it; the same command starts it again with the same data and credentials.
"
    )
}

#[cfg(test)]
mod tests {
    use zeroize::Zeroizing;

    use super::*;

    #[test]
    fn the_instructions_can_be_pasted_into_a_shell() {
        let credentials = Credentials::new("AKEY", Zeroizing::new("secret-secret".into())).unwrap();
        let text = instructions(
            "0.0.0.0:9000".parse().unwrap(),
            "http",
            "us-east-1",
            "things",
            Some(&credentials),
        );
        for line in [
            "export AWS_ACCESS_KEY_ID=AKEY",
            "export AWS_SECRET_ACCESS_KEY=secret-secret",
            "export AWS_ENDPOINT_URL=http://127.0.0.1:9000",
            "export AWS_REGION=us-east-1",
            "export AWS_DEFAULT_REGION=us-east-1",
        ] {
            assert!(
                text.lines().any(|printed| printed == line),
                "{line} is not in\n{text}"
            );
        }
        let plain = |line: &str| {
            ["#", "export ", "aws "]
                .iter()
                .any(|start| line.starts_with(start))
        };
        assert!(
            text.lines().all(|line| line.is_empty() || plain(line)),
            "{text}"
        );
    }
}
