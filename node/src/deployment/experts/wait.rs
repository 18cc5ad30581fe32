//! Suspends a request while the hosts of its experts are unavailable.
//!
//! The request waits outside the engine, so it keeps its KV pages but takes no batch slot.

use std::time::{Duration, Instant};

use coel_calls::wait::{ExpertWait, WaitStep};
use tokio::time::timeout;

use super::watch::watch_replicas;
use crate::deployment::hosting::Loaded;
use crate::mesh::ModelView;

/// Waits until a call to these experts of a layer can be retried.
///
/// # Errors
/// The request's total waiting time, once it reaches [`WAIT_MAX`].
pub(crate) async fn for_hosts(
    waits: &mut ExpertWait,
    view: &ModelView,
    loaded: &Loaded,
    layer: u16,
    experts: Vec<u16>,
) -> Result<(), Duration> {
    let mut mesh = watch_replicas(view, loaded, layer, experts);
    loop {
        match waits.step(&mesh.replicas(), Instant::now()) {
            WaitStep::Retry => return Ok(()),
            WaitStep::GiveUp(waited) => return Err(waited),
            // The next step handles a change and a timeout alike.
            WaitStep::Wait(time) => _ = timeout(time, mesh.changed()).await,
        }
    }
}
