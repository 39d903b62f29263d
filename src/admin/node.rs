//! Handlers of the operations that concern a single node.

use std::sync::atomic::Ordering;

use super::Admin;
use super::api::{DependentsRequest, Metrics, Settings};
use crate::cluster::RpcResult;
use crate::jobs::dependents::{self, Dependents};
use crate::telemetry::metrics::render;

pub(super) async fn metrics(admin: &Admin, (): ()) -> RpcResult<Metrics> {
    Ok(Metrics { text: render(&admin.stats) })
}

pub(super) async fn tune(admin: &Admin, request: Settings) -> RpcResult<Settings> {
    if let Some(rate) = request.repair_rate {
        admin.repair_rate.store(rate, Ordering::Relaxed);
    }
    Ok(Settings { repair_rate: Some(admin.repair_rate.load(Ordering::Relaxed)) })
}

pub(super) async fn dependents(admin: &Admin, request: DependentsRequest) -> RpcResult<Dependents> {
    dependents::dependents(&admin.metadata, &admin.peers.cluster, request.node).await
}
