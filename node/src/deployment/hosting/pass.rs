//! One device's pass towards the placement: its experts, the precision of its trunk and the size of its KV pool.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use coel_store::{ExpertId, Model, Precision, RunningStage, Stage, State};
use coel_transfer::fetch::FETCHES_MAX;
use futures::{StreamExt, stream};

use super::pressure::Residency;
use super::roles::Role;
use super::{HeldExperts, Hosted, Hosting, HostingError, steps};
use crate::base::system::{run_blocking, trim_heap};
use crate::placement::Popularity;

/// How far a pass has come.
struct ReconcilePass {
    /// The experts that are to be paged.
    on_disk: BTreeSet<ExpertId>,
    error: Option<HostingError>,
}

impl Hosting {
    /// Goes as far as the device of `model` can.
    pub(super) async fn pass_on(&self, state: &State, registered: &Model, model: Hosted) -> Result<(), HostingError> {
        let device = model.device;
        if device > 0 && model.role == Role::NoLayers {
            return Ok(());
        }
        let arrived = self.follow_placement(state, registered, model).await;
        // Routes avoid a stage while it first loads its experts. After a failure they use it, since peers may serve the rest.
        if !self.is_outdated(state) || self.is_running(device) {
            self.note_running(device);
        }
        arrived
    }

    /// Whether routes may use the device's stage.
    pub(super) fn is_running(&self, device: u8) -> bool {
        self.node.loaded.running().borrow().contains_key(&device)
    }

    /// Offers the device's stage to routes, as it is now.
    pub(super) fn note_running(&self, device: u8) {
        let model = self.node.loaded.hosted().into_iter().find(|model| model.device == device);
        if let Some(Hosted { role: Role::Stage(layers), engine, trunk, .. }) = model {
            let stage = Stage::new(layers.start as u16..layers.end as u16, trunk);
            let kv_tokens = self.node.loaded.kv_tokens_offered(&engine);
            self.node.loaded.set_running(device, RunningStage::new(stage, kv_tokens as u64));
        }
    }

    async fn follow_placement(&self, state: &State, registered: &Model, model: Hosted) -> Result<(), HostingError> {
        let (node, id, device) = (&self.node, model.meta.id, model.device);
        let Some(assigned) = steps::assigned(state, id, node.view.node()) else {
            node.loaded.kv_holds().set_ceiling(device, None);
            self.reconsider_trunk(state, &model, Ordering::Less).await;
            return self.swap_trunk(state, model, &HeldExperts::new()).await.map(drop);
        };
        let assigned = node.loaded.share_of(device, &assigned);
        node.loaded.note_peaks();
        // Memory is freed before anything that may wait for a download.
        self.drop_experts(&model, &steps::to_drop(&assigned, &node.loaded.held_on(device).0)).await?;
        // Experts that exceed a share are paged, and their cache counts on the smallest KV pool.
        if self.allotment.share.is_some() && !self.fit_kv_pool(state, &model, &assigned).await? {
            return Ok(());
        }
        let Residency { mut on_disk, is_waiting } = self.fit_limit(state, &model, &assigned).await?;
        self.reconsider_trunk(state, &model, Ordering::Less).await;
        if !self.fit_kv_pool(state, &model, &assigned).await? {
            return Ok(());
        }
        let model = self.swap_trunk(state, model, &assigned).await?;
        node.make_disk_room(&model.meta, 0).await;
        self.count(&model.meta);

        if self.must_page(&model, &assigned) && !is_waiting {
            on_disk = assigned.keys().copied().collect();
            self.drop_missing(&model).await?;
            self.begin_paging(state, &model, &assigned).await?;
        } else if !on_disk.is_empty() {
            self.drop_missing(&model).await?;
        }
        let (held, paged) = node.loaded.held_on(device);
        let mut load = steps::to_load(&assigned, &held, |expert| paged.contains(expert) == on_disk.contains(expert));
        if is_waiting {
            let [_smaller, larger] = &mut load;
            larger.clear();
        }
        let mut pass = ReconcilePass { on_disk, error: None };
        let loads = load.iter().any(|experts| !experts.is_empty());
        if loads {
            let (uses, popularity) = (node.traffic.uses(), Popularity::new(registered.popularity.clone()));
            load.iter_mut().for_each(|experts| steps::likeliest_first(experts, &uses, &popularity));
        }
        for experts in load {
            self.load_all(state, &model, experts, &mut pass).await;
        }
        if loads {
            run_blocking(trim_heap).await;
        }
        self.end_paging(&model).await?;
        if pass.error.is_none() && !is_waiting && !self.is_outdated(state) {
            tokio::select! {
                restored = self.restore_files(state, &model, &assigned) => pass.error = restored.err(),
                () = self.allotment_changed() => return Ok(()),
            }
        }
        self.take_inventory(&model.meta).await;
        pass.error.map_or(Ok(()), Err)?;
        // A larger trunk and a larger KV pool are optional, so they come after the experts.
        if !self.is_shedding() {
            self.reconsider_trunk(state, &model, Ordering::Greater).await;
        }
        self.fit_kv_pool(state, &model, &assigned).await?;
        self.swap_trunk(state, model, &assigned).await.map(drop)
    }

    /// Gets and loads experts.
    async fn load_all(
        &self,
        state: &State,
        model: &Hosted,
        experts: Vec<(ExpertId, Precision)>,
        pass: &mut ReconcilePass,
    ) {
        let each = experts.into_iter().map(|(expert, precision)| {
            self.get_expert(state, model, expert, precision, pass.on_disk.contains(&expert))
        });
        let mut loads = stream::iter(each).buffer_unordered(self.node.fetches_max()).ready_chunks(FETCHES_MAX);
        while let Some(loaded) = loads.next().await {
            let errors = loaded.into_iter().filter_map(Result::err).chain(pass.error.take());
            // Of several always the same one, so that it is told once.
            pass.error = errors.min_by_key(ToString::to_string);
            self.count(&model.meta);
        }
    }
}
