//! `coel leave`: the simulated steps, which the product puts in order.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use coel_node::catalog::inventory::checks::Checks;
use coel_node::control::handover::Takeover;
use coel_node::control::leave::order::{LeaveSteps, leave_in_order};
use coel_store::{Command, MeshState, Outcome, stranded_by_leaving};
use futures::future::BoxFuture;

use super::Bug;
use super::catalog::LAYERS;
use super::drivers::{Driver, TICK};
use crate::node::{Ended, PROPOSE_DEADLINE};

/// Counted from the start of the command.
const HANDOVER_DEADLINE: Duration = Duration::from_secs(60);

/// A step has failed.
struct Stays;

fn require(holds: bool) -> Result<(), Stays> {
    if holds { Ok(()) } else { Err(Stays) }
}

struct Leaving {
    driver: Driver,
    began: Instant,
}

impl Driver {
    pub fn leave(&self) {
        let this = self.clone();
        self.setup.simulation.spawn_in(self.setup.process, async move {
            if this.node.departs.swap(true, Ordering::Relaxed) {
                return;
            }
            let edits = this.scene.edits();
            this.scene.truth().machines[this.machine()].leaves_since = edits;
            this.note(format_args!("begins to leave"));
            let steps = Leaving { driver: this.clone(), began: this.now() };
            if leave_in_order(&steps).await.is_err() && this.whole().members.contains_key(&this.log.node_id()) {
                return this.node.departs.store(false, Ordering::Relaxed);
            }
            this.log.vote_passed_on().await;
            this.setup.ended.lock().unwrap().push((this.setup.machine, this.setup.process, Ended::Left));
        });
    }
}

impl LeaveSteps for Leaving {
    type Error = Stays;

    fn state(&self) -> Arc<MeshState> {
        self.driver.whole()
    }

    fn is_importing(&self) -> bool {
        self.driver.guards().is_importing() && !self.driver.scene.has(Bug::LeavesDuringAPull)
    }

    fn check_nobody_stranded(&self) -> Result<(), Stays> {
        require(stranded_by_leaving(&self.driver.log, &self.driver.members().up()).is_empty())
    }

    fn check_can_be_spared(&self) -> BoxFuture<'_, Result<(), Stays>> {
        Box::pin(async move { require(self.driver.facts().can_spare(self.driver.log.node_id()).is_ok()) })
    }

    fn hand_over_last_copies<'a>(&'a self, checks: &'a mut Checks) -> BoxFuture<'a, Result<(), Stays>> {
        Box::pin(async move { self.driver.hand_over_last_copies(checks).await.ok_or(Stays) })
    }

    fn hand_over_placement(&self) -> BoxFuture<'_, Result<(), Stays>> {
        Box::pin(async move {
            let driver = &self.driver;
            let node = driver.log.node_id();
            let state = driver.whole();
            let mut takeovers = Vec::from_iter(state.models.keys().map(|model| Takeover::new(&state, node, *model)));
            driver.log.propose(Command::Leaving { node, leaving: true }, PROPOSE_DEADLINE).await.or(Err(Stays))?;
            loop {
                let down = driver.members().down();
                takeovers.retain_mut(|takeover| !takeover.is_done(&driver.whole(), Some(LAYERS.into()), &down));
                if takeovers.is_empty() {
                    return Ok(());
                }
                require(driver.now() - self.began < HANDOVER_DEADLINE)?;
                driver.sleep(TICK).await;
            }
        })
    }

    fn until_imported(&self, limit: Option<Duration>) -> BoxFuture<'_, Result<(), Stays>> {
        Box::pin(async move {
            let since = self.driver.now();
            while self.is_importing() {
                require(limit.is_none_or(|limit| self.driver.now() - since < limit))?;
                self.driver.sleep(TICK).await;
            }
            Ok(())
        })
    }

    /// Simulated requests end with their node, so there is no gate to close or open.
    fn drain_requests(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    fn resume_requests(&self) {}

    fn remove_member(&self) -> BoxFuture<'_, Result<(), Stays>> {
        Box::pin(async move {
            let log = &self.driver.log;
            let left = log.propose(Command::Leave { node: log.node_id() }, PROPOSE_DEADLINE).await;
            require(matches!(left, Ok(Outcome::Done | Outcome::Epoch(_))))
        })
    }
}
