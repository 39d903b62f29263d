//! The clients of targets: webhooks, Kafka and S3 servers. These clients block, so no call runs on a core. Each target
//! has its own threads, so a target that hangs cannot block the threads of other targets.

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

/// A copy fails if it transfers no data for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);

/// Creates the real clients of targets, which the simulator replaces with models.
pub(crate) struct Outbound {
    /// Forwards the connections with which replication reads this cluster to the cores.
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
