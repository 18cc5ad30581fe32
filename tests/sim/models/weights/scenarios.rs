//! Scripted histories for faults that few random ones reach.

use std::time::Duration;

use coel_store::{ExpertId, ModelId, Precision, Split, Update, Wish};

use super::importing::Import;
use super::{Edit, Home};
use crate::models::catalog::{self, Kind, Source};
use crate::models::rest::REST_S;
use crate::models::{Bug, Driver, Run, play};

const SPARSE: Home = Home { source: Source::Sparse, machine: 0 };
const HUB: Home = Home { source: Source::Hub, machine: 0 };

impl Run {
    async fn form_of<const N: usize>(&mut self, budgets_mib: [u64; N], homes: &[Home]) -> Result<[Driver; N], String> {
        self.install(N, homes);
        for budget_mib in budgets_mib {
            self.add_machine(budget_mib).await?;
            self.sleep(3000).await?;
        }
        Ok(std::array::from_fn(|machine| self.driver(machine).expect("it has joined")))
    }

    async fn import_on(&mut self, node: &Driver, kind: Kind) -> Result<ModelId, String> {
        node.add(Import::of(kind));
        self.settles_on_disk().await?;
        node.whole().named(kind.files()[0]).ok_or_else(|| "the import has failed".into())
    }
}

/// Asserts that `script` passes, and that each of the `bugs` makes it fail with its message.
#[track_caller]
fn guard(bugs: &[(Bug, &str)], script: impl AsyncFn(&mut Run) -> Result<(), String>) {
    assert_eq!(play(1, None, &script).0.violation, None);
    for &(bug, says) in bugs {
        let violation = play(1, Some(bug), &script).0.violation;
        assert!(violation.as_ref().is_some_and(|it| it.contains(says)), "{bug:?}: {violation:?}");
    }
}

#[test]
fn a_stored_trunk_is_lowered_when_it_leaves_no_disk_for_the_experts() {
    guard(&[(Bug::OverratesOtherDisks, "is not served")], async |run| {
        // The importer has too little memory to host anything.
        let [importer, host] = run.form_of([10, 1200], &[SPARSE]).await?;
        importer.operate(vec![Update::Split(Split::Experts), Update::Replicas(1)]);
        let model = Kind::Sparse.model(0);
        for part in &catalog::facts(model).manifest.trunk {
            host.disk(|disk| disk.write(&part.slices.exact, true));
        }
        run.leave_free(1, Some(50));
        run.import_on(&importer, Kind::Sparse).await?;
        run.serves(&host, model, REST_S, "beside a full disk").await?;
        assert_eq!(host.with(model, |it| Some(it.engine.as_ref()?.trunk)), Some(Precision::Q4));
        Ok(())
    });
}

#[test]
fn a_model_moves_off_an_importer_that_cannot_store_its_slices() {
    guard(&[], async |run| {
        // The importer reads exact weights in place, but they do not quite fit its memory.
        let [importer, other] = run.form_of([350, 200], &[SPARSE, Home { source: Source::Dense, machine: 1 }]).await?;
        importer.operate(vec![Update::Split(Split::Experts)]);
        run.leave_free(0, Some(0));
        let dense = run.import_on(&other, Kind::Dense).await?;
        run.serves(&other, dense, REST_S, "at first").await?;
        let model = run.import_on(&importer, Kind::Sparse).await?;
        run.serves(&importer, model, REST_S, "beside a full disk").await
    });
}

#[test]
fn a_request_on_a_node_that_slept_through_an_update_moves_to_the_new_version() {
    guard(&[(Bug::WaitsForAReplacedVersion, "sleeping through an update")], async |run| {
        let [importer, sleeper] = run.form_of([600, 600], &[SPARSE]).await?;
        let old = run.import_on(&importer, Kind::Sparse).await?;
        // The request has to wait only if the old version is not loaded.
        importer.operate(vec![Update::Wish { model: old, wish: Wish::Unload }]);
        run.sleep(10_000).await?;
        run.put_to_sleep(1);
        run.edit(SPARSE, Edit::Overwrite);
        importer.add(Import::of(Kind::Sparse));
        run.sleep(60_000).await?;
        assert!(importer.whole().successor(old).is_some());
        run.world.heal();
        run.serves(&sleeper, old, REST_S, "after sleeping through an update").await
    });
}

#[test]
fn an_abandoned_pull_of_once_promised_blobs_can_be_freed() {
    guard(&[(Bug::KeepsStalePromises, "cannot be freed")], async |run| {
        let [node] = run.form_of([600], &[HUB]).await?;
        let model = run.import_on(&node, Kind::Pulled).await?;
        for file in node.disk(|disk| disk.files()) {
            node.guards().promised.make(&file.id, true, node.now());
        }
        node.operate(vec![Update::Wish { model, wish: Wish::Remove }]);
        run.settles_on_disk().await?;
        node.add(Import { cancel_after: Some(Duration::from_millis(20)), ..Import::of(Kind::Pulled) });
        run.free_leftovers().await
    });
}

#[test]
fn a_download_that_finishes_during_an_eviction_is_kept() {
    guard(&[(Bug::DeletesAFinishedDownload, "last copy")], async |run| {
        // Neither node has the memory to host anything.
        let [importer, node] = run.form_of([10, 10], &[SPARSE]).await?;
        importer.operate(vec![Update::Replicas(1)]);
        let model = run.import_on(&importer, Kind::Sparse).await?;
        let [whole, begun] = [0, 1].map(|at| &catalog::facts(model).manifest.experts[&ExpertId::new(0, at)].exact);
        node.disk(|disk| (disk.write(whole, true), disk.write(begun, false)));
        node.clone().spawn(async move {
            // The eviction judges both files, and then waits for the importer to check the larger one.
            let finish = async {
                node.disk(|disk| disk.write(begun, true));
                importer.disk(|disk| disk.delete(&begun.id));
            };
            futures::future::join(node.evict(None, None, u64::MAX), finish).await;
        });
        run.sleep(1000).await
    });
}

#[test]
fn a_replaced_version_does_not_return_under_its_placeholder_name() {
    guard(&[(Bug::ImportsDuringARemoval, "replaced-")], async |run| {
        let [node] = run.form_of([600], &[SPARSE]).await?;
        let old = run.import_on(&node, Kind::Sparse).await?;
        run.serves(&node, old, REST_S, "at first").await?;
        // A long request delays the removal.
        node.request(old, Duration::from_secs(3), None);
        run.edit(SPARSE, Edit::Overwrite);
        node.add(Import::of(Kind::Sparse));
        run.sleep(1000).await?;
        assert_eq!(node.whole().record(old).wish, Some(Wish::Remove));
        // The first version is imported again, so slowly that its removal ends meanwhile.
        (0..2).for_each(|_| run.edit(SPARSE, Edit::Overwrite));
        run.scene.truth().download_time = Duration::from_secs(10);
        run.import_on(&node, Kind::Sparse).await?;
        node.whole().registration(old).map_or(Ok(()), |model| Err(format!("it is registered as {}", model.name)))
    });
}

#[test]
fn a_restarted_founder_may_leave_while_a_member_that_knows_the_others_is_off() {
    guard(&[], async |run| {
        run.form_of([600; 3], &[SPARSE]).await?;
        run.sleep(12_000).await?;
        run.shut_down(1).await;
        run.sleep(3000).await?;
        run.shut_down(0).await;
        run.world.start(0);
        run.sleep(10_000).await?;
        run.driver(0).expect("it has restarted").leave();
        run.within(30, "after a restart", |run| run.world.is_running(0).then(|| "leaving is refused".into())).await
    });
}

impl Run {
    /// Forms a mesh of two nodes, in which a pull takes four seconds.
    async fn form_for_a_pull(&mut self) -> Result<[Driver; 2], String> {
        let nodes = self.form_of([600; 2], &[HUB]).await?;
        // Each node downloads four parts, which must end within the timeout of a call.
        self.scene.truth().download_time = Duration::from_secs(1);
        Ok(nodes)
    }

    /// Waits until `machine` has left, and checks that the mesh has the pulled model. The invariant for departures is
    /// not enough, since it covers only the models that are registered by then.
    async fn keeps_the_pull_without(&mut self, machine: usize) -> Result<(), String> {
        self.within(60, "during a pull", |run| run.world.is_running(machine).then(|| "leaving is refused".into()))
            .await?;
        let (model, truth) = (Kind::Pulled.model(0), self.scene.truth());
        let is_lost = |id| truth.machines[machine].disk.is_valid(id) && !truth.can_supply(model, id);
        if catalog::parts(model).any(|part| is_lost(&part.exact.id)) {
            return Err(format!("machine {machine} left with the last copy of a part of the pull"));
        }
        if truth.latest.models.contains_key(&model) { Ok(()) } else { Err("the pull is not registered".into()) }
    }
}

#[test]
fn a_helper_that_leaves_during_a_pull_hands_over_its_share() {
    guard(&[(Bug::LeavesDuringAPull, "left with the last copy")], async |run| {
        let [importer, helper] = run.form_for_a_pull().await?;
        importer.add(Import::of(Kind::Pulled));
        run.sleep(1500).await?;
        assert!(helper.disk(|disk| disk.files()).iter().any(|file| file.is_whole));
        assert!(importer.whole().models.is_empty());
        helper.leave();
        run.keeps_the_pull_without(1).await
    });
}

#[test]
fn a_pull_that_starts_during_a_departure_is_handed_over() {
    guard(&[(Bug::LeavesDuringAPull, "the pull")], async |run| {
        let [_, leaver] = run.form_for_a_pull().await?;
        leaver.leave();
        // The last handover begins once the node is marked as leaving, and takes only one round trip to the leader.
        let began = leaver.now();
        while leaver.is_staying(leaver.log.node_id()) {
            assert!(leaver.now() - began < Duration::from_secs(5), "the departure has not begun");
            leaver.sleep(Duration::from_micros(100)).await;
        }
        leaver.add(Import::of(Kind::Pulled));
        run.keeps_the_pull_without(1).await
    });
}

/// A budget in MiB that holds the sparse model's trunk and `percent` of its experts, at the lowest precision.
fn holding(percent: u64) -> u64 {
    let sizes = &catalog::facts(Kind::Sparse.model(0)).sizes;
    (sizes.fixed_bytes(4096, Precision::Q4) + sizes.experts_bytes(Precision::Q4) * percent / 100) >> 20
}

impl Run {
    /// Checks that `nodes` serve the model within `seconds`, after asking the oracle whether they can.
    async fn must_serve(&mut self, nodes: &[Driver], model: ModelId, seconds: u64) -> Result<(), String> {
        assert!(self.can_serve(model, nodes), "the oracle finds no layout");
        self.serves(&nodes[0], model, seconds, "although a layout exists").await
    }
}

#[test]
fn a_node_pages_beside_a_peer_whose_disk_is_full() {
    guard(&[(Bug::OffersNoDisk, "although a layout exists")], async |run| {
        let nodes = run.form_of([holding(80), holding(80)], &[SPARSE]).await?;
        run.leave_free(1, Some(1));
        nodes[0].add(Import::of(Kind::Sparse));
        run.sleep(20_000).await?;
        run.must_serve(&nodes, Kind::Sparse.model(0), 60).await
    });
}

#[test]
fn survivors_page_the_parts_that_they_have_between_them() {
    guard(&[(Bug::OffersNoDisk, "although a layout exists")], async |run| {
        let [importer, survivors @ ..] = run.form_of([holding(100) * 42 / 100; 3], &[SPARSE]).await?;
        let model = run.import_on(&importer, Kind::Sparse).await?;
        run.serves(&importer, model, REST_S, "although a layout exists").await?;
        run.becomes_quiet(35).await?;
        run.shut_down(0).await;
        run.must_serve(&survivors, model, REST_S).await
    });
}

#[test]
fn a_paged_model_is_ready_without_a_request_while_a_member_is_off() {
    guard(&[], async |run| {
        let [desk, _] = run.form_of([holding(40), 10], &[SPARSE]).await?;
        run.shut_down(1).await;
        desk.add(Import::of(Kind::Sparse));
        run.sleep(20_000).await?;
        let model = Kind::Sparse.model(0);
        assert!(run.can_serve_from_disks(model, std::slice::from_ref(&desk)));
        let unready = |_: &Run| (!desk.would_serve(model)).then(|| "the node is not ready".to_owned());
        run.within(60, "although a layout exists", unready).await
    });
}

#[test]
fn an_importer_serves_from_its_disk_until_a_slow_peer_has_its_part() {
    guard(&[(Bug::PlansWithoutInventories, "although a layout exists")], async |run| {
        let nodes = run.form_of([holding(80), holding(80)], &[SPARSE]).await?;
        run.scene.truth().is_link_slow = true;
        nodes[0].add(Import::of(Kind::Sparse));
        run.sleep(5000).await?;
        let model = Kind::Sparse.model(0);
        assert!(run.can_serve_from_disks(model, &nodes));
        run.must_serve(&nodes, model, 30).await?;

        run.scene.truth().is_link_slow = false;
        let pages = |node: &Driver| node.with(model, |it| it.engine.as_ref().is_none_or(|it| !it.paged.is_empty()));
        let paging = |_: &Run| nodes.iter().any(pages).then(|| "the interim layout stays".to_owned());
        run.within(1500, "after the download", paging).await?;
        run.serves(&nodes[0], model, 30, "after the switch").await
    });
}

impl Run {
    /// Splits the sparse model over two machines, of which the first has imported it.
    async fn form_two_stages(&mut self, budget_mib: u64) -> Result<(Driver, ModelId), String> {
        let [importer, _] = self.form_of([budget_mib; 2], &[SPARSE]).await?;
        importer.operate(vec![Update::Split(Split::Layers)]);
        let model = self.import_on(&importer, Kind::Sparse).await?;
        self.serves(&importer, model, REST_S, "at first").await?;
        self.becomes_quiet(35).await?;
        assert_eq!(importer.whole().deployment(model).stages.len(), 2);
        Ok((importer, model))
    }
}

#[test]
fn a_request_waits_only_for_the_detection_of_a_death_and_a_load_from_disk() {
    /// The simulated seconds for the detection, the load and the log's entries.
    const WAIT_MAX_S: u64 = 15;
    guard(&[], async |run| {
        // The survivor cannot hold the exact weights in memory.
        let (importer, model) = run.form_two_stages(350).await?;
        run.world.kill(1);
        run.sleep(1500).await?;
        run.serves(&importer, model, WAIT_MAX_S, "soon after a death").await
    });
}

#[test]
fn a_node_that_restarts_every_few_minutes_keeps_its_stage() {
    guard(&[(Bug::StopsUnannounced, "has moved layers")], async |run| {
        let (importer, model) = run.form_two_stages(1200).await?;
        let stages = || importer.whole().deployment(model).stages.clone();
        let before = stages();
        for _ in 0..3 {
            run.shut_down(1).await;
            run.sleep(10_000).await?;
            let while_away = stages();
            run.world.start(1);
            run.sleep(120_000).await?;
            if while_away != before || stages() != before {
                return Err("a restart has moved layers".into());
            }
        }
        run.serves(&importer, model, 5, "after restarts").await
    });
}
