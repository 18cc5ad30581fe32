//! The final checks of a history with disks: every servable model is served, also through one more update. Then every
//! stored byte must be shown and freed.

use std::time::Duration;

use coel_store::{ModelId, Update, Wish};
use rand::RngExt;

use super::importing::Import;
use super::invariants::staying;
use super::{Edit, Home};
use crate::models::catalog::{self, Kind, name};
use crate::models::rest::REST_S;
use crate::models::{Driver, Run};

impl Run {
    pub(super) async fn settles_on_disk(&mut self) -> Result<(), String> {
        self.within(REST_S, "at rest", |run| {
            let state = run.scene.truth().latest.clone();
            let is_busy =
                run.members().iter().map(Driver::guards).any(|it| it.imports + it.collections + it.proposals > 0);
            let is_purging = state.removed.keys().any(|id| run.scene.truth().must_go(id));
            let is_removing = is_purging || staying(&state).len() < state.models.len();
            let open = [(is_busy, "a command hangs"), (is_removing, "a removal is open")];
            let open = open.into_iter().find_map(|(is_open, what)| is_open.then(|| what.into()));
            open.or_else(|| run.disagreement()).or_else(|| run.scene.truth().unserved())
        })
        .await
    }

    /// Whether the model can be served. It cannot if a registered blob has been destroyed, because a node then asks for
    /// that blob instead of silently lowering the precision, except in a ladder.
    fn is_servable(&self, model: ModelId, nodes: &[Driver]) -> bool {
        let is_destroyed = |id| {
            nodes.iter().any(|node| node.disk(|disk| disk.lists(id)))
                && nodes.iter().all(|node| !node.disk(|disk| disk.is_valid(id)))
        };
        self.can_serve(model, nodes) && !catalog::registered(model).blobs().any(|blob| is_destroyed(&blob.id))
    }

    /// Ends the faults, and checks that every servable model is served. Returns the last one.
    pub(super) async fn serves_all(&mut self) -> Result<Option<ModelId>, String> {
        self.note("rest");
        self.world.heal();
        self.scene.truth().is_cloud_up = true;
        self.settles_on_disk().await?;
        // The entry of a command that has timed out or crashed may still be committed by the next leader.
        self.members().iter().for_each(|node| node.operate(vec![Update::Sync]));
        self.settles_on_disk().await?;
        let mut served = None;
        for model in staying(&self.any_member()?.whole()) {
            if self.is_servable(model, &self.members()) {
                let is_full = self.scene.truth().disks().any(|disk| disk.capacity_bytes.is_some());
                let node = self.any_member()?;
                self.serves(&node, model, REST_S, if is_full { "beside a full disk" } else { "at rest" }).await?;
                self.scene.truth().count(if is_full { "served beside a full disk" } else { "served at rest" });
                served = Some(model);
            }
        }
        Ok(served)
    }

    pub(super) async fn rest_with_disks(&mut self, homes: &[Home]) -> Result<(), String> {
        if let Some(model) = self.serves_all().await? {
            self.update_served(model, homes).await?;
        }
        self.free_leftovers().await?;
        let node = self.any_member()?;
        self.note("all models are removed");
        node.operate(node.whole().models.keys().map(|&model| Update::Wish { model, wish: Wish::Remove }).collect());
        self.within(REST_S, "at rest", |_| Some(format!("{} stays", name(*node.whole().models.keys().next()?))))
            .await?;
        self.free_leftovers().await
    }

    /// Checks that each member shows the bytes that belong to no model, and that `gc` frees them.
    pub(super) async fn free_leftovers(&mut self) -> Result<(), String> {
        self.settles_on_disk().await?;
        for node in self.members() {
            let (shown, stored) = (node.leftover_bytes(), self.scene.truth().orphaned_bytes(node.machine()));
            if shown != stored {
                return Err(format!("machine {} shows {shown} of {stored} unused bytes", node.machine()));
            }
            if stored > 0 {
                self.scene.truth().count("leftovers freed");
                // The pins of an import outlast it for a moment, so the command is repeated.
                self.within(20, "at rest", |run| {
                    node.spawn(node.clone().collect_garbage());
                    let left = run.scene.truth().orphaned_bytes(node.machine());
                    (left > 0).then(|| format!("{left} bytes on machine {} cannot be freed", node.machine()))
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Imports the next version of a model while `client` sends requests. Returns the version that then has its name.
    async fn update(&mut self, model: ModelId, home: Home, client: Option<&Driver>) -> Result<ModelId, String> {
        let importer = self.driver(home.machine).ok_or("the importer has stopped")?;
        let called = importer.whole().record(model).registration.name.clone();
        self.edit(home, Edit::Overwrite);
        importer.add(Import::of(Kind::of(model).expect("it has versions").0));
        self.within(REST_S, "at rest", |_| {
            client.iter().for_each(|client| client.request_named(&called, Duration::from_millis(200), None));
            (importer.guards().imports > 0).then(|| "an update hangs".into())
        })
        .await?;
        importer.whole().named(&called).ok_or_else(|| format!("an update has dropped the name {called}"))
    }

    /// Checks that a served name stays servable through an update: for requests during it, after the importer has shut
    /// down, and on a member that slept through it.
    async fn update_served(&mut self, model: ModelId, homes: &[Home]) -> Result<(), String> {
        let source = Kind::of(model).expect("it has versions").0.source();
        let home = *homes.iter().find(|home| home.source == source).expect("every source has a home");
        let (importers, others): (Vec<_>, Vec<_>) =
            self.members().into_iter().partition(|it| it.machine() == home.machine);
        let ([importer], [.., other]) = (&importers[..], &others[..]) else { return Ok(()) };
        let called = importer.whole().record(model).registration.name.clone();
        (0..self.world.hosts.len()).for_each(|machine| self.leave_free(machine, None));
        if self.world.rng.random_bool(0.3) {
            self.put_to_sleep(other.machine());
            let mut new = model;
            for _ in 0..self.world.rng.random_range(1..3) {
                new = self.update(new, home, None).await?;
            }
            self.world.heal();
            if new != model && self.is_servable(new, &self.members()) {
                self.scene.truth().count("woken after an update");
                self.serves(other, model, REST_S, "after sleeping through an update").await?;
            }
            return Ok(());
        }
        let is_safe = self.is_servable(model, &others);
        let new =
            self.update(model, home, Some(other).filter(|it| it.with(model, |it| it.is_ready) && is_safe)).await?;
        if new != model && is_safe {
            self.scene.truth().count("importers stopped after an update");
            self.shut_down(home.machine).await;
            other.request_named(&called, Duration::from_millis(200), None);
        }
        self.within(REST_S, "through an update", |run| run.scene.truth().unserved()).await?;
        self.world.heal();
        Ok(())
    }
}
