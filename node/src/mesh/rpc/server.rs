//! Starts the tasks that serve other nodes' calls.

use coel_gossip::{Access, Handle, Incoming, Protocol};
use futures::future::BoxFuture;

use crate::util::lifecycle::Lifecycle;

/// A task of a node. It runs until the node stops.
pub(crate) type BoxTask = BoxFuture<'static, ()>;

/// Registers protocols with the swarm.
pub(crate) struct Calls {
    pub gossip: Handle,
    pub lifecycle: Lifecycle,
}

impl Calls {
    /// Serves a protocol until the swarm stops. It first waits for confirmation that no other process has this node's
    /// identity, so that a copy of the node never answers a call.
    pub fn serve<F: Future<Output = ()> + Send>(
        &self,
        protocol: Protocol,
        access: Access,
        serve: impl FnOnce(Incoming) -> F + Send + 'static,
    ) -> BoxTask {
        let gossip = self.gossip.clone();
        let lifecycle = self.lifecycle.clone();
        Box::pin(async move {
            if gossip.confirmed().await.is_err() {
                return;
            }
            match gossip.serve(protocol, access) {
                Ok(incoming) => serve(incoming).await,
                Err(error) => lifecycle.fail(error.to_string()),
            }
        })
    }
}
