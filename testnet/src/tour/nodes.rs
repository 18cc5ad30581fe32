//! Runs commands on the tour's nodes, and waits for what they report.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use coel_node::control::models::await_model;
use coel_node::monitor::status::{MemberStatus, ReplicaStatus, StatusDocument};
use serde::de::DeserializeOwned;

use super::cloud::{LocalCloud, Rung};
use super::{MODEL, output};
use crate::cluster::client::Client;
use crate::cluster::node::Node;
use crate::cluster::settle::{Verdict, Wanted, judge};
use crate::cluster::steps::POLL;

/// A guard against hangs. Each thing that the tour waits for takes a few seconds.
const WAIT_LIMIT: Duration = Duration::from_secs(120);

/// Runs `coel ARGS` on a node, and returns its stdout.
pub(super) async fn coel(node: &Node, args: &str) -> Result<String> {
    node.output(&Vec::from_iter(args.split(' '))).await
}

/// Like [`coel`], and prints the command first.
pub(super) async fn coel_shown(node: &Node, args: &str) -> Result<String> {
    output::command(args)?;
    coel(node, args).await
}

pub(super) async fn coel_json<T: DeserializeOwned>(node: &Node, args: &str) -> Result<T> {
    let text = coel(node, &format!("{args} --json")).await?;
    serde_json::from_str(&text).with_context(|| format!("cannot read the output of `coel {args} --json`"))
}

/// The value of the line with this label in `coel status --verbose`.
pub(super) async fn status_line(node: &Node, label: &str) -> Result<String> {
    let text = coel(node, "status --verbose").await?;
    let value = text.lines().find_map(|line| line.strip_prefix(label));
    Ok(value.with_context(|| format!("the status of {} has no {label} line", node.name()))?.trim().to_owned())
}

pub(super) async fn counter(node: &Node, name: &str) -> Result<u64> {
    Ok(Client::of(node)?.metrics().await?.get(name)? as u64)
}

/// `observer`'s current view of `subject`.
pub(super) async fn view_of(observer: &Node, subject: &Node) -> Result<MemberStatus> {
    let found = observer.status().await?.nodes.into_iter().find(|node| node.name == subject.name());
    found.with_context(|| format!("{} does not know {}", observer.name(), subject.name()))
}

/// Repeats `check` until it passes. After [`WAIT_LIMIT`], returns its last error.
pub(super) async fn eventually<T>(check: impl AsyncFn() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + WAIT_LIMIT;
    loop {
        match check().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL).await,
            outcome => return outcome.with_context(|| format!("after {} s", WAIT_LIMIT.as_secs())),
        }
    }
}

/// Waits until `nodes` agree that each expert is served by exactly `replicas` of them, at `rung`. Returns the first
/// node's status.
pub(super) async fn until_served(
    nodes: &[Node],
    cloud: &LocalCloud,
    replicas: usize,
    rung: Rung,
) -> Result<StatusDocument> {
    // A load that nobody waits for would yield the CPU to other programs.
    let _waiter = await_model(&nodes[0].data(), MODEL).await;
    let wanted = Wanted { nodes: nodes.len(), experts: cloud.low.experts, replicas };
    let is_served = |held: &Vec<ReplicaStatus>| {
        held.len() == replicas && held.iter().all(|replica| replica.serves == Some(rung.slot))
    };
    eventually(async || {
        let mut statuses = Vec::new();
        for node in nodes {
            let status = node.status().await?;
            // Until then it would hand whole requests to another node.
            ensure!(status.device.is_some(), "{} has not loaded the trunk: {}", node.name(), status.readiness);
            statuses.push(status);
        }
        if let Verdict::Waiting(reason) | Verdict::Fault(reason) = judge(&statuses, wanted) {
            bail!(reason);
        }
        let status = statuses.swap_remove(0);
        ensure!(
            status.placement.values().all(is_served),
            "not every expert has {replicas} replica(s) at {}",
            rung.name
        );
        Ok(status)
    })
    .await
}
