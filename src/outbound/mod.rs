//! The clients of targets: webhooks, Kafka and S3 servers. They block, so each target has threads of its own, and no call runs on
//! a core. A target that hangs can use up only its own threads.

mod kafka;
mod pool;
mod replica;
mod webhook;

use std::sync::Arc;
use std::time::Duration;

use hamster_client::net::http;
use hamster_node::changes::destination::{Connector, Sink, Site, Target};
use raft::state::record::TargetServer;
use ureq::config::ConfigBuilder;
use ureq::typestate::AgentScope;

pub use self::kafka::run_if_kafka_producer;
use crate::web::Gateway;

/// A copy fails if no byte moves for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);

/// Makes the real clients.
pub(crate) struct Outbound {
    /// Carries replication's reads of this cluster to the cores.
    pub gateway: Gateway,
}

impl Connector for Outbound {
    fn sink(&self, target: Target) -> Arc<dyn Sink> {
        match target.record.server.clone() {
            Some(TargetServer::Kafka(server)) => Arc::new(kafka::Kafka::new(target, server)),
            _ => Arc::new(webhook::Webhook::new(target)),
        }
    }

    fn site(&self, target: Target) -> Arc<dyn Site> {
        Arc::new(replica::S3Site::new(target, self.gateway.clone()))
    }
}

/// Returns the JSON document with these elements of `Records`.
fn records_document<'a>(records: impl IntoIterator<Item = &'a str>) -> String {
    let records: Vec<&str> = records.into_iter().collect();
    format!("{{\"Records\":[{}]}}", records.join(","))
}

/// Returns the settings of the clients that copy objects.
fn client_config() -> ConfigBuilder<AgentScope> {
    http::config()
        .timeout_per_read(Some(STALL_TIMEOUT))
        .timeout_per_write(Some(STALL_TIMEOUT))
}
