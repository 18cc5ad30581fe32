//! Counts the requests in flight, so that a node can drain them before it leaves the mesh.
//!
//! Invariant: no request starts once the [`AnswerGate`] is closed, and [`AnswerGate::idle`] waits for all that started.

use std::sync::Arc;

use tokio::sync::watch;

/// Admits requests until it is closed. Clones are cheap and share the gate.
#[derive(Debug, Clone, Default)]
pub struct AnswerGate(Arc<watch::Sender<Gate>>);

#[derive(Debug, Default)]
struct Gate {
    answers: usize,
    closed: bool,
}

/// A request in flight, which ends when this is dropped.
#[derive(Debug)]
pub struct Answering(AnswerGate);

impl AnswerGate {
    /// Admits a request. `None` while the gate is closed.
    pub fn begin(&self) -> Option<Answering> {
        let is_admitted = self.0.send_if_modified(|gate| {
            if gate.closed {
                return false;
            }
            gate.answers += 1;
            true
        });
        is_admitted.then(|| Answering(self.clone()))
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.borrow().closed
    }

    /// Stops admitting requests.
    pub fn close(&self) {
        self.0.send_modify(|gate| gate.closed = true);
    }

    /// Admits requests again.
    pub fn open(&self) {
        self.0.send_modify(|gate| gate.closed = false);
    }

    /// Waits until no request is in flight.
    pub async fn idle(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.0.subscribe().wait_for(|gate| gate.answers == 0).await;
    }
}

impl Drop for Answering {
    fn drop(&mut self) {
        let AnswerGate(sender) = &self.0;
        sender.send_modify(|gate| gate.answers -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_closed_gate_refuses_new_requests_and_drains_running_ones() {
        let gate = AnswerGate::default();
        gate.idle().await;
        let answer = gate.begin().unwrap();
        gate.close();
        assert!(gate.begin().is_none());
        let idle = gate.idle();
        tokio::pin!(idle);
        assert!(futures::poll!(&mut idle).is_pending());
        drop(answer);
        idle.await;
        gate.open();
        assert!(gate.begin().is_some());
    }
}
