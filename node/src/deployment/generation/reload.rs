//! Lets a request outlast a member's reload after a GPU fault.
//!
//! Compiling kernels and loading a large model can take longer than the timeout for a route or an expert. A timeout
//! therefore starts over if a reload was under way during the wait. Checking only at its end would fail a request just
//! after the reload, before the new stage is known, or while the reload waits for a plan.

use std::time::Duration;

use crate::mesh::ModelView;

const POLL: Duration = Duration::from_secs(1);

/// Watches for a reload during one wait.
pub(super) struct ReloadWatch<'a> {
    view: &'a ModelView,
    is_seen: bool,
}

impl<'a> ReloadWatch<'a> {
    pub fn new(view: &'a ModelView) -> Self {
        Self { view, is_seen: false }
    }

    /// Awaits `waiting`. A short wait reads no adverts, since every token takes this path.
    pub async fn during<T>(&mut self, waiting: impl Future<Output = T>) -> T {
        let mut waiting = std::pin::pin!(waiting);
        loop {
            if let Ok(done) = tokio::time::timeout(POLL, &mut waiting).await {
                return done;
            }
            self.check();
        }
    }

    /// Whether a reload is under way, or was at an earlier check.
    pub fn check(&mut self) -> bool {
        self.is_seen |= self.view.is_reloading(self.view.id());
        self.is_seen
    }
}
