//! Waits for an embedding model's running requests, before the model is unloaded, updated or removed.
//!
//! Later requests are not waited for, so steady traffic cannot postpone a removal.

use std::sync::{Arc, Mutex};

use coel_os::sync::lock;
use coel_placement::encoders::pace::Lane;
use coel_placement::encoders::schedule::Attempt;
use coel_store::ModelId;
use futures::future::join_all;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Encoders;
use super::job::Job;
use crate::catalog::imports::DrainOrder;

/// The requests that entered at this node, each as a token that is cancelled when it ends.
#[derive(Default)]
pub(super) struct OpenRequests(Mutex<Vec<CancellationToken>>);

impl OpenRequests {
    /// Tracks a request until the guard is dropped.
    pub fn begin(&self) -> DropGuard {
        let request = CancellationToken::new();
        let mut open = lock(&self.0);
        open.retain(|other| !other.is_cancelled());
        open.push(request.clone());
        request.drop_guard()
    }

    pub async fn until_current_end(&self) {
        let current = lock(&self.0).clone();
        for request in current {
            request.cancelled().await;
        }
    }
}

impl Encoders {
    /// Drains the models that this node's imports are about to replace.
    pub async fn drain_for_imports(self, mut orders: UnboundedReceiver<DrainOrder>) {
        while let Some(DrainOrder { model, mut done }) = orders.recv().await {
            tokio::select! {
                () = self.drain(model) => {}
                () = done.closed() => {}
            }
            let _ = done.send(());
        }
    }

    /// Waits for the requests that are running on the live members.
    pub async fn drain(&self, model: ModelId) {
        let Ok(encoder) = self.find(model) else { return };
        let state = self.0.view.mesh();
        let down = self.0.view.down();
        let mut calls = Vec::new();
        for &node in state.members.keys() {
            if !down.contains(&node) {
                calls.push(self.call(&encoder, Attempt { node, displaces: false }, Lane::Query, Arc::new(Job::Drain)));
            }
        }
        join_all(calls).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::OpenRequests;

    #[test]
    fn a_drain_waits_for_earlier_requests_only() {
        let requests = OpenRequests::default();
        let earlier = requests.begin();
        let mut drained = Box::pin(requests.until_current_end());
        assert!(drained.as_mut().now_or_never().is_none());
        let _later = requests.begin();
        drop(earlier);
        assert!(drained.now_or_never().is_some());
    }
}
