//! The lifecycle with disks that fill, checkpoints that change, updates, ladders and interrupted pulls.
//!
//! The decisions are the product's: what counts as a copy, what to fetch, what may be deleted, what an import replaces
//! and how much space to offer. The drivers here stand in for files and streams. [`invariants`] always hold, and
//! [`rest`] has the checks that follow the last fault.

mod deleting;
mod importing;
mod invariants;
mod peers;
mod rest;
mod scenarios;
mod store;

use std::time::Duration;

use coel_store::stamps::FileStamp;
use coel_store::{Split, Update, Wish};
use importing::Import;
pub use peers::Guards;
use rand::RngExt;
use rand::seq::IndexedRandom;
pub use store::{DISK_FULL, DiskAdvert};

use super::catalog::{Source, VERSIONS, name};
use super::checks::{Hardware, Tally};
use super::disk::Checkpoint;
use super::{Bug, Run, assert_caught, assert_no_violation, play};
use crate::history::Report;

const HISTORIES: u64 = 60;
/// Enough histories for everything in [`EXPECTED`] to occur.
const COVERING_HISTORIES: u64 = 300;
const EXPECTED: [&str; 16] = [
    "checkpoints updated",
    "ladders updated",
    "pulled models updated",
    "updates refused",
    "imports interrupted",
    "requests moved to a new version",
    "replica blobs copied",
    "blobs evicted",
    "blobs collected",
    "parts handed over",
    "nodes left",
    "space offers changed",
    "served beside a full disk",
    "importers stopped after an update",
    "woken after an update",
    "leftovers freed",
];

/// A source, and the machine on which its user imports it.
#[derive(Clone, Copy, Debug)]
struct Home {
    source: Source,
    machine: usize,
}

/// A change to a checkpoint.
#[derive(Clone, Copy, Debug)]
enum Edit {
    /// Writes the next version, which has the same size.
    Overwrite,
    /// Changes the modification time alone.
    Touch,
    /// Moves it to another folder, or back.
    Move,
    /// Changes the content alone, which only hashing can detect.
    Damage,
}

impl Run {
    fn edit(&mut self, Home { source, machine }: Home, edit: Edit) {
        self.note(format!("{edit:?} {source:?} on machine {machine}"));
        let mut truth = self.scene.truth();
        let Some(file) = truth.machines[machine].disk.checkpoints.get_mut(&source) else {
            truth.hub_version = (truth.hub_version + 1) % VERSIONS;
            return;
        };
        match edit {
            Edit::Overwrite => {
                (file.version, file.is_damaged) = ((file.version + 1) % VERSIONS, false);
                // A renamed file may keep the old modification time, and one written in place keeps its inode.
                *if self.world.rng.random() { &mut file.stamp.inode } else { &mut file.stamp.modified_ns } += 1;
            }
            Edit::Touch => file.stamp.modified_ns += 1,
            Edit::Move => file.folder ^= 1,
            Edit::Damage => file.is_damaged = true,
        }
        truth.edits.extend((!matches!(edit, Edit::Touch)).then_some(source));
    }

    /// Lets other programs fill a disk until only `mib` are free, or with `None` makes it ample.
    fn leave_free(&self, machine: usize, mib: Option<u64>) {
        self.note(format!("machine {machine} has {mib:?} MiB of free disk"));
        let disk = &mut self.scene.truth().machines[machine].disk;
        (disk.capacity_bytes, disk.changes) = (mib.map(|mib| disk.used_bytes() + (mib << 20)), disk.changes + 1);
    }

    fn fill_disk(&mut self, machine: usize) {
        let mib = self.pick(&[0, 6, 40, 120, 300, 600]);
        self.leave_free(machine, Some(mib));
    }

    fn cut_off(&self, machine: usize) {
        self.note(format!("machine {machine} is cut off"));
        let others = Vec::from_iter((0..self.world.hosts.len()).filter(|other| *other != machine));
        self.world.partition(&[machine], &others, true);
    }

    /// Suspends a machine together with its network interface, so that its peers find it down.
    fn put_to_sleep(&self, machine: usize) {
        self.cut_off(machine);
        self.note(format!("machine {machine} sleeps"));
        self.world.suspend(machine);
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.world.rng).expect("there are choices")
    }

    fn import_from(&mut self, home: Home) {
        let kind = self.pick(home.source.kinds());
        let (is_pull, rng) = (home.source == Source::Hub, &mut self.world.rng);
        let cancels = rng.random_bool(if is_pull { 0.3 } else { 0.1 });
        let cancel_after = cancels.then(|| Duration::from_millis(rng.random_range(0..600)));
        let (is_named, damaged_downloads) = (rng.random_bool(0.1), self.pick(&[0, 0, 0, 0, 1, 2]));
        let machine = if is_pull { self.world.any() } else { home.machine };
        self.driver(machine)
            .iter()
            .for_each(|node| node.add(Import { kind, is_named, cancel_after, damaged_downloads }));
    }

    /// Gives the machines empty disks, and the `homes` their checkpoints.
    fn install(&mut self, machines: usize, homes: &[Home]) {
        let (mut truth, mut hardware) = (self.scene.truth(), Hardware::default());
        hardware.disk.ignores_stamps = truth.bug == Some(Bug::CountsOverwrittenFiles);
        (truth.machines, truth.is_cloud_up) = (vec![hardware; machines], true);
        truth.download_time = Duration::from_millis(self.world.rng.random_range(5..100));
        for home in homes {
            truth.versions.extend(home.source.kinds().iter().flat_map(|kind| (0..VERSIONS).map(|it| kind.model(it))));
            let stamp = FileStamp { bytes: 1, modified_ns: 0, inode: 0 };
            let file = (home.source, Checkpoint { folder: 0, stamp, version: 0, is_damaged: false });
            truth.machines[home.machine].disk.checkpoints.extend((home.source != Source::Hub).then_some(file));
        }
    }

    /// Starts the next machine, which founds the mesh or joins it.
    async fn add_machine(&mut self, budget_mib: u64) -> Result<(), String> {
        if self.world.hosts.is_empty() {
            self.set_budget(0, budget_mib << 20);
            self.world.create().await;
        } else {
            self.join(0, budget_mib << 20).await.ok_or("no invite was issued")?;
        }
        Ok(())
    }

    fn any_homes(&mut self, machines: usize, count: usize) -> Vec<Home> {
        let rng = &mut self.world.rng;
        let sources = Source::ALL.sample(rng, count);
        sources.map(|&source| Home { source, machine: rng.random_range(0..machines) }).collect()
    }

    /// Forms a mesh of two to four nodes, and imports one or two sources.
    async fn form_with_disks(&mut self) -> Result<Vec<Home>, String> {
        let (machines, count) = (self.pick(&[2, 2, 2, 3, 3, 3, 4]), self.pick(&[1, 1, 2]));
        let homes = self.any_homes(machines, count);
        self.install(machines, &homes);
        for machine in 0..machines {
            let budget_mib = self.pick(&[120, 200, 350, 600, 1200]);
            if self.world.rng.random_bool(0.2) {
                self.fill_disk(machine);
            }
            self.add_machine(budget_mib).await?;
        }
        self.import_all(&homes, &[Split::Auto, Split::Auto, Split::Auto, Split::Experts, Split::Layers]).await?;
        Ok(homes)
    }

    /// Chooses the settings of a new mesh, and imports its models.
    async fn import_all(&mut self, homes: &[Home], splits: &[Split]) -> Result<(), String> {
        self.sleep(2000).await?;
        let split = self.pick(splits);
        let settings = vec![Update::Split(split), Update::Replicas(self.pick(&[1, 2, 2, 2]))];
        self.note(format!("{settings:?}"));
        self.driver(0).expect("nothing has disturbed it").operate(settings);
        for &home in homes {
            self.import_from(home);
            self.sleep(2000).await?;
        }
        Ok(())
    }

    /// Runs one random command, edit or fault.
    async fn step(&mut self, homes: &[Home]) {
        let (machine, home, kind) = (self.world.any(), self.pick(homes), self.world.rng.random_range(0..44));
        let node = self.driver(machine);
        let models = node.as_ref().map(|node| invariants::staying(&node.whole())).unwrap_or_default();
        let model = models.choose(&mut self.world.rng).copied();
        let note = |what: &str| self.note(format!("{what}, machine {machine}, model {:?}", model.map(name)));
        match (kind, node, model) {
            (0..7, ..) => {
                self.edit(home, Edit::Overwrite);
                self.import_from(home);
            }
            (7..10, ..) => self.import_from(home),
            (10..14, ..) => {
                let edit = self.pick(&[Edit::Overwrite, Edit::Touch, Edit::Move, Edit::Damage]);
                self.edit(home, edit);
            }
            (14..16, ..) => self.fill_disk(machine),
            (16, ..) => self.leave_free(machine, None),
            (17..22, Some(node), _) => node.spawn(node.clone().collect_garbage()),
            (22, Some(node), _) => node.leave(),
            (23..26, Some(node), Some(model)) => {
                note("request");
                node.request(model, Duration::from_millis(500), Some(Duration::from_secs(5)));
            }
            (26..29, Some(node), Some(model)) => {
                let wish = if kind == 26 { Wish::Remove } else { Wish::Unload };
                note(&format!("{wish:?}"));
                node.operate(vec![Update::Wish { model, wish }]);
            }
            (29, ..) => {
                note("cloud outage");
                self.scene.truth().is_cloud_up = false;
            }
            (30, ..) => self.world.cut_power(machine),
            (31, ..) => {
                self.world.kill(machine);
                self.world.start(machine);
            }
            (32 | 33, ..) => self.put_to_sleep(machine),
            (34, ..) => self.shut_down(machine).await,
            (35, ..) => self.cut_off(machine),
            // These two sequences would be too rare by chance.
            (36..38, Some(node), _) if machine != home.machine => {
                let edit = self.pick(&[Edit::Overwrite, Edit::Damage]);
                self.edit(home, edit);
                node.leave();
            }
            (38, Some(node), _) => {
                self.edit(home, Edit::Overwrite);
                self.import_from(home);
                let pause = self.world.rng.random_range(0..1000);
                self.world.sleep(pause).await;
                self.cut_off(machine);
                node.spawn(node.clone().collect_garbage());
            }
            _ => {
                self.note("heal");
                self.world.heal();
                self.scene.truth().is_cloud_up = true;
            }
        }
    }
}

fn history(seed: u64, bug: Option<Bug>) -> (Report, Tally) {
    play(seed, bug, async |run| {
        let homes = run.form_with_disks().await?;
        for _ in 0..run.world.rng.random_range(4..24) {
            run.step(&homes).await;
            let longest = run.pick(&[50, 500, 2000, 5000]);
            let pause = run.world.rng.random_range(0..longest);
            run.sleep(pause).await?;
        }
        run.rest_with_disks(&homes).await
    })
}

/// A short history in which the nodes with much memory have nearly full disks, and the others barely hold a model.
fn crowded_history(seed: u64, bug: Option<Bug>) -> (Report, Tally) {
    play(seed, bug, async |run| {
        let (machines, count) = (run.pick(&[2, 2, 3]), run.pick(&[1, 2]));
        let homes = run.any_homes(machines, count);
        run.install(machines, &homes);
        run.add_machine(200).await?;
        for machine in 1..machines {
            run.fill_disk(machine);
            let budget_mib = run.pick(&[120, 200, 350, 600]);
            run.add_machine(budget_mib).await?;
        }
        run.import_all(&homes, &[Split::Auto, Split::Experts, Split::Layers]).await?;
        if run.world.rng.random() {
            run.leave_free(1, Some(0));
            run.step(&homes).await;
        }
        run.serves_all().await.map(drop)
    })
}

#[test]
fn models_are_served_on_crowded_disks() {
    assert_no_violation(crowded_history, crate::number("COEL_CROWDED_HISTORIES", 10), &["served beside a full disk"]);
}

#[test]
fn no_update_download_or_full_disk_costs_a_model() {
    let count = crate::number("COEL_DISK_HISTORIES", HISTORIES);
    assert_no_violation(history, count, if count < COVERING_HISTORIES { &[] } else { &EXPECTED });
}

/// The only host must change its trunk on a full disk, while the log still lists the old trunk as ready.
#[test]
fn a_host_that_cannot_store_its_next_trunk_is_planned_around() {
    assert_eq!(history(2046, None).0.violation, None);
}

/// A paging node's stage outgrows its disk, which has no room to prepare the next layout either.
#[test]
fn a_stage_that_does_not_fit_its_disk_is_replaced_at_once() {
    for seed in [5777, 5937, 6517] {
        assert_eq!(history(seed, None).0.violation, None, "seed {seed}");
    }
}

/// The importer alone has the new version whole, or nobody has.
#[test]
fn an_old_version_stays_exactly_until_the_new_one_is_whole() {
    for seed in [70, 532] {
        assert_eq!(history(seed, None).0.violation, None, "seed {seed}");
    }
}

#[test]
fn a_leader_that_has_removed_itself_makes_no_further_change() {
    assert_eq!(history(9413, None).0.violation, None);
}

/// A replica's download finishes while an eviction waits for a sleeping importer, whose files are then overwritten.
#[test]
fn a_slow_eviction_keeps_a_download_that_became_the_last_copy() {
    assert_eq!(history(7005, None).0.violation, None);
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn a_seed_with_disks_replays_exactly() {
    crate::seeds(8).for_each(|seed| assert_eq!(history(seed, None), history(seed, None)));
}

#[test]
fn planted_bugs_in_the_handling_of_weights_are_caught() {
    let bugs = [
        (Bug::CountsOverwrittenFiles, 45, "left with the last copy"),
        (Bug::TrustsUncheckedCopies, 21, "last copy"),
        (Bug::RegistersBeforeCopying, 1, "less available"),
        (Bug::ReplacesUnchangedModels, 112, "replaces the unchanged"),
        (Bug::MatchesRungsSeparately, 234, "on overwritten files"),
        (Bug::SkipsThePublishedHash, 1, "without a valid copy"),
        (Bug::IgnoresAMovedFile, 38, "without a valid copy"),
        (Bug::HidesAFullDisk, 45, "beside a full disk"),
        (Bug::KeepsAbandonedPulls, 1, "cannot be freed"),
        (Bug::HidesPartialFiles, 4, "unused bytes"),
    ];
    std::thread::scope(|scope| {
        for (bug, first, says) in bugs {
            scope.spawn(move || assert_caught(history, bug, first, says));
        }
    });
}
