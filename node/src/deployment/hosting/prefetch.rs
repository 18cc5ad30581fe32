//! Downloads this node's part of a pending layout and [reads it ahead](super::carryover) while the current layout
//! serves, and reports that to the log.
//!
//! Prefetching takes only the memory and the disk space that the current layout leaves free. Parts that do not fit are
//! fetched or read after the layout has changed.

use std::convert::Infallible;
use std::time::Duration;

use coel_placement::Sources;
use coel_placement::size::Size;
use coel_store::{Layout, ModelId, ModelSnapshot, Pending, Precision, Stages, Update, explicit_stages};
use coel_transfer::sources::Priority;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use super::blobs::{WantedPart, trunk_parts};
use super::carryover::Carryover;
use super::machine::short_members;
use super::roles::Role;
use super::{HeldExperts, HostingError, ModelHosting, RETRY, steps};
use crate::catalog::registry::ModelMeta;

/// The interval at which a starting node checks whether it knows the model and its devices.
pub(super) const OFFER_PERIOD: Duration = Duration::from_millis(100);
/// How long a layout's downloads are throttled in favor of requests. It is half of the leader's shortest timeout for
/// those downloads.
const PACED_MAX: Duration = Duration::from_secs(300);
const URGENCY_PERIOD: Duration = Duration::from_secs(1);

impl ModelHosting {
    /// Follows the pending layouts until the node stops.
    pub(super) async fn prefetch(&self, carryover: &Carryover) -> Infallible {
        loop {
            let Some((model, pending)) = self.until_pending(|due| due.is_some()).await else { continue };
            let prepare = async {
                tokio::select! {
                    () = self.download(model, &pending.layout) => {}
                    () = self.hurry() => {}
                }
                let _aside = self.read_ahead(&pending.layout, carryover).await;
                self.report_fetched(model, &pending).await;
                std::future::pending().await
            };
            // Only the first branch ever completes: the layout is no longer pending.
            tokio::select! {
                _ = self.until_pending(|due| due.is_none_or(|due| due.revision != pending.revision)) => {}
                () = prepare => {}
            }
        }
    }

    /// Stops throttling downloads once the next layout [is awaited](Self::is_layout_awaited), or after [`PACED_MAX`].
    /// Never returns.
    async fn hurry(&self) {
        let awaited = async {
            while !self.is_layout_awaited() {
                sleep(URGENCY_PERIOD).await;
            }
        };
        let _ = timeout(PACED_MAX, awaited).await;
        let _unpaced = self.fetcher.unpaced();
        std::future::pending().await
    }

    /// Whether the next layout is urgent: a member is leaving or short of memory, or a request is waiting for any model
    /// to load. That model may need memory that the new layout frees.
    fn is_layout_awaited(&self) -> bool {
        let state = self.view.mesh();
        let mut members = state.models.keys().flat_map(|model| self.view.members_of(*model).into_values());
        members.any(|member| member.requests_waiting > 0)
            || state.members.values().any(|member| member.leaving)
            || !short_members(&self.view.plan_facts()).is_empty()
    }

    /// Waits until `is_met` accepts the pending layout, and returns that layout.
    async fn until_pending(&self, is_met: impl Fn(Option<&Pending>) -> bool) -> Option<(ModelId, Pending)> {
        let mut states = self.view.watch_model();
        loop {
            let state = ModelSnapshot::new(self.view.id(), states.borrow_and_update().clone());
            let due = state.record().deployment.pending.as_ref().map(|pending| (state.model, pending));
            if is_met(due.map(|(_, pending)| pending)) {
                return due.map(|(id, pending)| (id, pending.clone()));
            }
            if states.changed().await.is_err() {
                // The node is ending.
                return std::future::pending().await;
            }
        }
    }

    async fn download(&self, model: ModelId, layout: &Layout) {
        let meta = loop {
            if let Some(meta) = self.registry.get(model)
                && self.offer.stage_offer().is_some()
            {
                break meta;
            }
            sleep(OFFER_PERIOD).await;
        };
        // If this node has not advertised a space limit, the layout may not fit its disk. The fetch must then fail, so
        // that the current layout keeps serving until the leader replans.
        let mut logged = None;
        let is_limited = self.offer.space_bytes().is_some();
        while let Err(error) = self.fetch_layout(&meta, layout, is_limited).await {
            let fault = error.to_string();
            if logged.as_ref() != Some(&fault) {
                warn!(error = fault, "cannot fetch the weights of the next layout yet; retrying");
                logged = Some(fault);
            }
            sleep(RETRY).await;
        }
    }

    async fn report_fetched(&self, model: ModelId, pending: &Pending) {
        let node = self.view.node();
        // The node may have restarted since its report.
        if pending.fetched.contains(&node) {
            return;
        }
        let revision = pending.revision;
        while let Err(error) = self.view.update(Update::Fetched { model, node, revision }).await {
            debug!(%error, "cannot report that the next layout is fetched; retrying");
            sleep(RETRY).await;
        }
    }

    /// This node's [parts](Self::own_parts) of `layout`.
    pub(super) fn parts_of<'a>(
        &self,
        meta: &'a ModelMeta,
        layout: &Layout,
    ) -> Result<Vec<WantedPart<'a>>, HostingError> {
        let own = self.view.node();
        let experts = layout.replicas.iter().filter_map(|(expert, hosts)| Some((*expert, *hosts.get(&own)?)));
        self.own_parts(meta, &layout.stages, &experts.collect())
    }

    /// This node's [parts](Self::own_parts) of the deployed layout. Empty if the manifest lacks one of them.
    pub(super) fn assigned_parts<'a>(&self, meta: &'a ModelMeta) -> Vec<WantedPart<'a>> {
        let state = self.view.mesh();
        let experts = steps::assigned_to(&state, meta.id, self.view.node()).unwrap_or_default();
        self.own_parts(meta, &state.deployment(meta.id).stages, &experts).unwrap_or_default()
    }

    /// This node's trunk under `stages`, and then `experts`. For a ladder, each part is at the rung that the node will
    /// load first.
    fn own_parts<'a>(
        &self,
        meta: &'a ModelMeta,
        stages: &Stages,
        experts: &HeldExperts,
    ) -> Result<Vec<WantedPart<'a>>, HostingError> {
        let own = self.view.node();
        let facts = self.view.plan_facts();
        let sources = Sources::of(&facts);
        // Without stages, a leaving node that has no experts loads no trunk.
        let is_leaving = facts.state.members.get(&own).is_some_and(|member| member.leaving);
        let offered = self.offer.trunk().filter(|_| !is_leaving || !experts.is_empty());
        let trunk = Role::assigned(stages, own, offered, meta.sizes.spec())
            .into_iter()
            .flat_map(|(role, at)| trunk_parts(meta, &role, sources.first_trunk(&role.layers(meta.sizes.spec()), at)));
        let experts =
            experts.iter().map(|(&expert, &at)| WantedPart::expert(meta, expert, sources.first_expert(expert, at)));
        trunk.map(Ok).chain(experts).collect()
    }

    async fn fetch_layout(&self, meta: &ModelMeta, layout: &Layout, is_limited: bool) -> Result<(), HostingError> {
        let offered = self.offer.trunk().map(|trunk| (self.view.node(), trunk));
        let stages = explicit_stages(&layout.stages, meta.sizes.spec().layers().len() as u16, offered);
        let trunks = stages.values().map(|stage| stage.trunk);
        let lowest = trunks.chain(layout.replicas.values().flat_map(|hosts| hosts.values().copied())).min();
        let needs_slices = lowest.is_some_and(|lowest| lowest != Precision::Exact);
        if needs_slices {
            self.view.until_sliced(meta.id).await.map_err(|why| HostingError::load("the next layout", why))?;
        }
        let parts: Vec<_> = self.parts_of(meta, layout)?.into_iter().map(|part| (part.kind, part.precision)).collect();
        // The new metadata has the hashes of a ladder's pending ranges, so the parts are listed again below.
        let meta = &*self.record_ranges(&parts).await?;
        let mut missing = Vec::new();
        for part in self.parts_of(meta, layout)? {
            let mut bytes = 0;
            for (_, blob) in part.blobs()? {
                if !self.parts.has(blob).await {
                    bytes += blob.bytes;
                }
            }
            if bytes > 0 {
                missing.push((part, bytes));
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        // Reserve disk space for the current layout's remaining downloads, and for changing one expert's precision.
        let progress = self.loaded.progress();
        let reserved = progress.bytes_assigned.saturating_sub(progress.bytes_held)
            + meta.sizes.largest_expert_bytes(Precision::Exact);
        let missing_bytes: u64 = missing.iter().map(|(_, bytes)| bytes).sum();
        self.make_disk_room(meta, missing_bytes + reserved).await;
        let room = if is_limited { Some(self.blobs.space_bytes(0)) } else { self.blobs.usage().room_bytes() };
        let room = room.map_or(u64::MAX, |room| room.saturating_sub(reserved));
        // Fail if the trunk does not fit and no peer has the whole model. Switching could deadlock: the trunk would
        // wait for space held by the last copies of experts, which move only after the trunks are loaded.
        let trunk_bytes: u64 = missing.iter().filter(|(part, _)| part.expert.is_none()).map(|(_, bytes)| bytes).sum();
        let (_, is_elsewhere) = self.view.others(meta.id);
        if trunk_bytes > room && !is_elsewhere {
            let why =
                format!("it needs {} beside the present layout; free some space or raise --disk", Size(trunk_bytes));
            return Err(HostingError::load("the next trunk", why));
        }
        let parts = within(missing, room);
        let bytes: u64 = parts.iter().map(|(_, bytes)| bytes).sum();
        debug!(size = %Size(bytes), of = %Size(missing_bytes), "fetching the weights of the next layout");
        self.fetch_parts(meta, &parts).await?;
        info!(size = %Size(bytes), postponed = %Size(missing_bytes - bytes), "fetched the weights of the next layout");
        Ok(())
    }

    /// Fetches `parts`, each of which has its missing bytes, and publishes the progress.
    async fn fetch_parts(&self, meta: &ModelMeta, parts: &[(WantedPart<'_>, u64)]) -> Result<(), HostingError> {
        let state = self.view.mesh();
        let fetches = parts.iter().map(|(part, _)| self.hold_at(part, &state, meta, Priority::Finer)).collect();
        let total = parts.iter().map(|(_, bytes)| bytes).sum();
        let arrived_of = |(part, bytes): &(WantedPart<'_>, u64)| {
            let blobs = part.blobs().unwrap_or_default();
            blobs.iter().map(|(_, blob)| self.arrived(&blob.id)).sum::<u64>().min(*bytes)
        };
        let fetched = self.fetch_with_progress(meta.id, fetches, total, || parts.iter().map(arrived_of).sum()).await;
        // Choose the error by its text, so that it does not depend on the order in which the fetches ended.
        fetched.into_iter().filter_map(Result::err).min_by_key(ToString::to_string).map_or(Ok(()), Err)
    }
}

/// Takes `parts` in order, skipping each one that does not fit the remaining `room`.
fn within<T>(parts: Vec<(T, u64)>, room: u64) -> Vec<(T, u64)> {
    let mut fitting = Vec::new();
    let mut taken = 0;
    for (part, bytes) in parts {
        if bytes <= room - taken {
            fitting.push((part, bytes));
            taken += bytes;
        }
    }
    fitting
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefetch_is_limited_to_free_disk_space() {
        let fetched = |room| within(vec![("trunk", 6), ("large", 5), ("small", 2)], room);
        assert_eq!(fetched(u64::MAX), [("trunk", 6), ("large", 5), ("small", 2)]);
        assert_eq!(fetched(9), [("trunk", 6), ("small", 2)]);
        assert_eq!(fetched(0), []);
    }
}
