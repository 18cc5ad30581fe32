//! The order of the steps by which a node leaves its mesh. It does no I/O of its own, so the simulator runs it too.

use std::sync::Arc;
use std::time::Duration;

use coel_store::MeshState;
use futures::future::BoxFuture;

use crate::catalog::inventory::checks::Checks;
use crate::control::handover::has_same_weights;

/// Time limit for an import that starts after the requests were drained. The API is closed by then, so it is short.
const LATE_IMPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The steps of [`leave_in_order`].
pub trait LeaveSteps {
    type Error;

    fn state(&self) -> Arc<MeshState>;

    /// Whether this node takes part in an import or a pull.
    fn is_importing(&self) -> bool;

    /// Fails while an offline member has missed a membership change and could reconnect only through this node.
    fn check_nobody_stranded(&self) -> Result<(), Self::Error>;

    /// Fails unless the other nodes can take over this node's part of every model.
    fn check_can_be_spared(&self) -> BoxFuture<'_, Result<(), Self::Error>>;

    /// Copies to other nodes the weights and adapters that only this one has.
    fn hand_over_last_copies<'a>(&'a self, checks: &'a mut Checks) -> BoxFuture<'a, Result<(), Self::Error>>;

    /// Marks this node as leaving, and waits until the others have taken over its layers and experts.
    fn hand_over_placement(&self) -> BoxFuture<'_, Result<(), Self::Error>>;

    /// Waits for the running imports, and fails after the `limit`, if there is one.
    fn until_imported(&self, limit: Option<Duration>) -> BoxFuture<'_, Result<(), Self::Error>>;

    /// Refuses new requests, and waits for the running ones and for peers that are copying KV pages.
    fn drain_requests(&self) -> BoxFuture<'_, ()>;

    /// Accepts requests again.
    fn resume_requests(&self);

    /// Removes this node from the log. After an error it may still be a member.
    fn remove_member(&self) -> BoxFuture<'_, Result<(), Self::Error>>;
}

/// Hands over this node's weights, then leaves.
///
/// # Errors
/// That of the first step that fails. If the others lack the capacity, nothing has changed.
pub async fn leave_in_order<S: LeaveSteps>(steps: &S) -> Result<(), S::Error> {
    let mut checks = Checks::default();
    steps.check_nobody_stranded()?;
    steps.check_can_be_spared().await?;
    steps.hand_over_last_copies(&mut checks).await?;
    steps.hand_over_placement().await?;
    // This node may have the only copy of an import's weights, which can be handed over only once it is registered.
    steps.until_imported(None).await?;
    // Peers compute for this node's requests only while it is a member.
    steps.drain_requests().await;
    leave_drained(steps, &mut checks).await.inspect_err(|_| steps.resume_requests())
}

/// Since the first handover, a model may have been added, or a peer may have left or handed its own last copies to this
/// node. So the handover is repeated until no import runs and the mesh's weights have not changed during a round.
async fn leave_drained<S: LeaveSteps>(steps: &S, checks: &mut Checks) -> Result<(), S::Error> {
    steps.check_nobody_stranded()?;
    loop {
        let before = steps.state();
        steps.hand_over_last_copies(checks).await?;
        if steps.is_importing() {
            steps.until_imported(Some(LATE_IMPORT_TIMEOUT)).await?;
        } else if has_same_weights(&before, &steps.state()) {
            break;
        }
    }
    steps.remove_member().await
}
