//! The invariant that a request waits at most for the detection of a loss, the fastest possible load, and a constant.
//!
//! The product's [`Absences`] say when a loss is detected. The time of the load comes from the true state of the disks.

use std::time::Duration;

use coel_placement::Absences;
use coel_store::{ModelId, NodeId};

use super::rest::REST_S;
use super::{Driver, Run, catalog};

/// The seconds for log entries, adverts and the start of engines, and for the leader to notice a slow download. It is
/// half of the time for which a member is awaited, so a request that waits for that timer fails the check.
const OVERHEAD_S: u64 = 15;

impl Run {
    /// Checks the wait of a request to the first of the `survivors`, just after `lost` has died or shut down. The
    /// survivors must have a quorum, and a layout for the model.
    pub async fn serves_without(&mut self, lost: NodeId, survivors: &[Driver], model: ModelId) -> Result<(), String> {
        let node = &survivors[0];
        let needs_download = !self.can_serve_from_disks(model, survivors);
        let load_s = if needs_download { self.download_s(model) } else { 0 };
        // Until the node has heard of the loss, it would start the request at once.
        self.sleep(1500).await?;
        node.request(model, Duration::from_millis(200), None);
        self.detects(node, lost, model, needs_download).await?;
        self.scene.truth().count("waits bounded");
        self.within(load_s + OVERHEAD_S, "after the detection and a load", |run| run.scene.truth().unserved()).await
    }

    /// The seconds in which one node downloads every part of the model. A load from its own disk takes no time.
    fn download_s(&self, model: ModelId) -> u64 {
        let part_s = self.scene.truth().download_time.as_secs_f64();
        (part_s * catalog::parts(model).count() as f64).ceil() as u64
    }

    /// Waits until the product's rules let a leader replace `lost`, or until no request is left.
    async fn detects(
        &mut self,
        node: &Driver,
        lost: NodeId,
        model: ModelId,
        needs_download: bool,
    ) -> Result<(), String> {
        let mut absences = Absences::default();
        for _ in 0..4 * REST_S {
            let facts = node.inputs(model, false);
            let unavailable = absences.observe(&facts, node.now());
            let has_leader = facts.leader.is_some_and(|leader| leader != lost);
            let awaits_restart = needs_download && unavailable.restarting.contains(&lost);
            let is_detected = has_leader && unavailable.all().contains(&lost) && !awaits_restart;
            let is_served = self.scene.truth().unserved().is_none();
            if is_detected || is_served {
                return Ok(());
            }
            self.sleep(250).await?;
        }
        Err(format!("the loss of node {lost} is not detected"))
    }
}
