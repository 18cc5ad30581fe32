//! A ladder's lifecycle under each split: it serves from the lowest rung, upgrades at once, follows the calibration,
//! and upgrades further when a third machine joins.
//!
//! It also runs through random histories with an intermittent cloud.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coel_store::{Precision, Split, Update};
use rand::RngExt;

use super::catalog::{self, LADDER, MESH_BYTES, MODELS};
use super::{Hardware, MACHINES_MAX, Run, play};

const HISTORIES: u64 = 12;

impl Run {
    /// Randomly toggles the cloud or completes the calibration. Without a ladder, it leaves the RNG untouched.
    pub fn vary_ladder(&mut self) {
        if !self.models.contains(&LADDER) {
            return;
        }
        let (machine, kind) = (self.world.any(), self.world.rng.random_range(0..8));
        match kind {
            0 | 1 => {
                self.note(format!("the cloud is {}", if kind == 0 { "up" } else { "down" }));
                self.scene.truth().is_cloud_up = kind == 0;
            }
            2 | 3 => self.driver(machine).iter().for_each(|driver| driver.operate(vec![catalog::calibration(LADDER)])),
            _ => {}
        }
    }

    /// The bytes of the loaded weights above the lowest rung.
    fn raised_bytes(&self) -> u64 {
        let engines = self.members().into_iter().filter_map(|node| node.with(LADDER, |it| it.engine.clone()));
        let each = engines.map(|engine| {
            let experts = engine.held.iter().map(|(expert, at)| (*at, engine.sizes.expert_bytes(*expert, *at)));
            let parts = experts.chain([(engine.trunk, engine.sizes.trunk_bytes(engine.trunk))]);
            parts.filter(|(at, _)| *at > Precision::Q4).map(|(_, bytes)| bytes).sum::<u64>()
        });
        each.sum()
    }

    /// Waits until the mesh is quiet and serves without a problem. Returns the bytes above the lowest rung, and those
    /// downloaded from the cloud.
    async fn settles(&mut self, when: &str) -> Result<(u64, u64), String> {
        self.becomes_quiet(45).await?;
        self.serves(&self.driver(0).expect("it never stops"), LADDER, 5, when).await?;
        let problem = |run: &Self| run.members().iter().find_map(|node| node.with(LADDER, |it| it.problem.clone()));
        self.within(1, when, problem).await?;
        Ok((self.raised_bytes(), self.scene.truth().cloud_bytes))
    }

    async fn climb(&mut self, split: Split, has_outage: bool) -> Result<(), String> {
        self.scene.truth().download_time = Duration::from_millis(100);
        self.scene.truth().machines = vec![Hardware::default(); MACHINES_MAX];
        self.scene.truth().is_cloud_up = !has_outage;
        self.set_budget(0, MESH_BYTES / 2);
        self.world.create().await;
        self.join(0, MESH_BYTES / 2).await;
        self.sleep(4000).await?;
        let first = self.driver(0).expect("nothing has disturbed it");
        first.operate(vec![Update::Split(split)]);
        // Put the weights on disk first, because a simulated import may register a model without them.
        self.scene.truth().machines[0].disk.import(LADDER);
        first.import(LADDER);
        if has_outage {
            assert_eq!(self.settles("without the cloud").await?, (0, 0), "{split}");
            self.scene.truth().is_cloud_up = true;
        }
        let (raised, downloaded) = self.settles("before the calibration").await?;
        let sizes = &catalog::facts(LADDER).sizes;
        let needed = sizes.trunk_bytes(Precision::Q4) + sizes.experts_bytes(Precision::Q4) + raised;
        assert!(raised > 0 && downloaded <= raised + needed / 20, "{split}: {downloaded} bytes for {raised}");

        first.operate(vec![catalog::calibration(LADDER)]);
        let (refined, total) = self.settles("after the calibration").await?;
        assert!(total > downloaded && total < downloaded + refined, "{split}: {total} bytes after {downloaded}");

        let third = self.join(0, MESH_BYTES / 2).await.ok_or("no invite was issued")?;
        let (more, _) = self.settles("with a third machine").await?;
        assert!(more > refined + MESH_BYTES / 8, "{split}: {more} bytes after {refined}");

        self.scene.truth().is_cloud_up = false;
        self.shut_down(third).await;
        self.sleep(1500).await?;
        self.serves(&first, LADDER, 20, "after a clean shutdown").await?;
        self.settles("after stepping down without the cloud").await.map(drop)
    }
}

#[test]
fn the_lifecycle_of_a_ladder_survives_any_fault() {
    let (count, cloud_bytes) = (crate::number("COEL_LADDER_HISTORIES", HISTORIES), AtomicU64::new(0));
    let reports = crate::run_all(crate::seeds(count), |seed| {
        let script = async |run: &mut Run| {
            run.models = vec![LADDER];
            run.scene.truth().is_cloud_up = true;
            run.form().await;
            // In half of the histories, users go on to import another model.
            run.models.extend(MODELS[..4].get(seed as usize % 8));
            let outcome = run.live().await;
            cloud_bytes.fetch_add(run.scene.truth().cloud_bytes, Ordering::Relaxed);
            outcome
        };
        play(seed, None, script).0
    });
    let failures = Vec::from_iter(reports.into_iter().filter_map(|it| Some((it.seed, it.violation?))));
    assert!(failures.is_empty(), "{failures:#?}");
    assert!(count < HISTORIES || cloud_bytes.into_inner() > 0, "no history raised a rung");
}

#[test]
fn a_ladder_serves_at_once_and_downloads_only_what_it_uses() {
    for (seed, split) in (1..).zip([Split::Auto, Split::Experts, Split::Layers]) {
        for has_outage in [false, true] {
            let (report, _) = play(seed, None, async |run| run.climb(split, has_outage).await);
            assert_eq!(report.violation, None, "{split}, outage: {has_outage}");
        }
    }
}
