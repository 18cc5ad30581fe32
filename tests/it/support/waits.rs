//! Polls until a condition holds. Every wait panics after [`STATE_LIMIT`](super::STATE_LIMIT).

use std::path::Path;
use std::time::Duration;

use coel_node::control::{ControlRequest, Scope};
use coel_node::monitor::status::StatusDocument;
use serde_json::Value;

use super::{POLL, guarded, json_at};

pub async fn eventually(holds: impl AsyncFnMut() -> bool) {
    eventually_every(POLL, holds).await;
}

/// Like [`eventually`], for a state that passes quickly or is costly to check.
pub async fn eventually_every(period: Duration, mut holds: impl AsyncFnMut() -> bool) {
    guarded(async {
        while !holds().await {
            tokio::time::sleep(period).await;
        }
    })
    .await;
}

/// The first value that `find` returns.
pub async fn eventually_some<T>(mut find: impl AsyncFnMut() -> Option<T>) -> T {
    guarded(async {
        loop {
            match find().await {
                Some(found) => return found,
                None => tokio::time::sleep(POLL).await,
            }
        }
    })
    .await
}

/// The first status of the node on `data` that is `wanted`. The node need not run yet.
pub async fn until_at(data: &Path, wanted: impl Fn(&StatusDocument) -> bool) -> StatusDocument {
    eventually_some(async || {
        let status = Scope::from(data).ask::<StatusDocument>(ControlRequest::Status).await;
        status.ok().filter(&wanted)
    })
    .await
}

/// Repeats a [command](json_at) until its output is `wanted`.
pub async fn until_json(data: &Path, line: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    eventually_some(async || Some(json_at(data, line).await).filter(&wanted)).await
}
