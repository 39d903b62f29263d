//! The commands that create, run and restore a node, and their shared flags.

pub(super) mod backup;
pub(super) mod drive;
pub(super) mod init;
pub(super) mod join;
pub(super) mod master_keys;
pub(super) mod quickstart;
pub(super) mod recover;
pub(super) mod serve;
pub(super) mod sso;

use std::sync::Arc;

use hamster_client::net::{oidc, replies};
use hamster_node::config::Config;
use hamster_node::config::credentials::Credentials;
use hamster_node::data_dir::{Addresses, DataDir};
use hamster_node::error::Result;
use hamster_node::startup::{self, Launch, Outside, Ready};

use crate::outbound::Outbound;
use crate::web::{self, Gateway};

/// Returns the launch options that `serve` and `quickstart` share. `ready` is called once the node serves requests.
fn launch(ready: Ready) -> Launch {
    Launch::new(Box::new(|addresses: &Addresses| {
        if cfg!(unoptimised) {
            tracing::warn!(
                "this build is unoptimised and several times slower: for real use and for \
                 benchmarks, use `cargo run --release`"
            );
        }
        ready(addresses);
    }))
}

/// Runs a node with its admin port until it shuts down. The first element of `credentials` is the root credentials.
fn run(config: Config, data: DataDir, credentials: Vec<Credentials>, launch: Launch) -> Result<()> {
    let gateway = Gateway::default();
    let outside = Outside {
        admin_port: Some(Arc::new(gateway.clone())),
        connector: Arc::new(Outbound {
            gateway: gateway.clone(),
        }),
        fetch_issuer_keys: oidc::fetch_keys,
    };
    let prepared = startup::prepare(config, data, credentials, launch, outside)?;
    replies::set_limit(prepared.memory.replies);

    let plan = &prepared.plan;
    web::start(web::Port {
        addresses: plan.ports.addresses.clone(),
        tls: prepared.admin_tls.clone(),
        sso: plan.config.sso.clone(),
        s3_has_tls: plan.ports.s3_tls.is_some(),
        website_has_tls: plan.ports.website_tls.is_some(),
        settings: plan.config.settings.clone(),
        registry: plan.telemetry.registry.clone(),
        health: plan.telemetry.health.clone(),
        gateway,
    })?;

    startup::run(prepared)
}
