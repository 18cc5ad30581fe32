//! Measures gossip's cost by mesh size, by running its state machines in virtual time.
//!
//! | module | contents |
//! |---|---|
//! | [`member`] | one member's state machines, wired as in the driver |
//! | [`world`] | the simulated network and fault injection |
//! | [`load`] | the load model |
//! | [`measures`] | the members' views compared with the truth |
//! | [`broadcast`] | the periodic-broadcast baseline |
//! | [`plot`] | the SVG plot |
//! | [`faults`] | convergence tests |
//!
//! `COEL_SIZES=512` selects the mesh sizes, and `COEL_PLOT` the plot's path, relative to `gossip/`. Lost messages are
//! not retransmitted as they would be on a real stream, so the results are conservative.

mod broadcast;
mod faults;
mod load;
mod measures;
mod member;
mod plot;
mod world;

use std::time::Duration;

use coel_gossip::membership::overlay::FULL_MAX;
use load::Load;
use measures::p99;
use rand::RngExt;
use world::{Health, World};

const SECOND: Duration = Duration::from_secs(1);

/// Results for one mesh size. Traffic is in bytes per second that one member hands to the transport.
#[derive(Debug, Default)]
struct Figures {
    size: usize,
    idle: f64,
    loaded: f64,
    /// Traffic with one log entry a minute, which changes the members' facts.
    logging: f64,
    /// Traffic and staleness of the baseline, with `stale` as its period.
    broadcast: f64,
    broadcast_stale: Duration,
    stale: Duration,
    /// Mean error of the members' views of the load.
    error: f64,
    /// p99 time to detect a silent member. `evidence` is the same for a killed process.
    silence: Duration,
    evidence: Duration,
    /// False suspicions per member and hour.
    suspicions: f64,
    /// Number of suspect and down verdicts on members that are paused for two seconds.
    stopped: (usize, usize),
    /// Convergence time after start-up. `healed` is the same after a partition.
    formed: Duration,
    healed: Duration,
}

impl Figures {
    const HEAD: &str = "        bytes/s of a member                    staleness, p99             until a member is missed   suspicions  stopped for 2 s      until all is known
members   idle  loaded  logging  broadcast     own broadcast  error   silent p99  killed p99     an hour  suspected  dropped   start  partition";

    fn row(&self) -> String {
        let s = |time: Duration| time.as_secs_f64();
        format!(
            "{:7} {:6.0} {:7.0} {:8.0} {:10.0} {:6.2}s {:8.2}s {:5.1}% {:11.2}s {:10.2}s {:11.2} {:10} {:8} {:6.1}s {:9.1}s",
            self.size,
            self.idle,
            self.loaded,
            self.logging,
            self.broadcast,
            s(self.stale),
            s(self.broadcast_stale),
            self.error * 100.0,
            s(self.silence),
            s(self.evidence),
            self.suspicions,
            self.stopped.0,
            self.stopped.1,
            s(self.formed),
            s(self.healed),
        )
    }

    fn check(&self) {
        let row = self.row();
        // A small mesh pushes every update directly, as the baseline does.
        let saved = if self.size > FULL_MAX { 5.0 } else { 0.0 };
        assert!(self.idle <= 200.0 && self.loaded * saved <= self.broadcast, "{row}");
        assert!(self.stale <= SECOND * 2 && self.silence <= SECOND * 5 && self.evidence <= SECOND * 3 / 2, "{row}");
        assert!(self.suspicions == 0.0 && self.stopped.0 > 0 && self.stopped.1 == 0, "{row}");
    }
}

/// Runs until all views are correct, and returns the time taken.
pub fn settle(world: &mut World) -> Duration {
    let since = world.now;
    loop {
        let untrue = world.measures.untrue();
        if untrue.is_empty() {
            break;
        }
        assert!(
            world.now - since < SECOND * 120,
            "{} views are wrong, such as {:?}",
            untrue.len(),
            &untrue[..untrue.len().min(4)]
        );
        world.run(SECOND / 4);
    }
    world.now - since
}

/// Runs the load model for `time`, with one restart per member and hour. Returns the mean error of the load views.
fn work(world: &mut World, loads: &mut [Load], time: Duration) -> f64 {
    let (end, mut errors, mut samples) = (world.now + time, 0.0, 0);
    while world.now < end {
        let restarts = world.size() as f64 * load::STEP.as_secs_f64() / 3600.0;
        if world.rng.random_bool(restarts.min(1.0)) {
            let nth = world.rng.random_range(0..world.size());
            world.restart(nth);
        }
        for (nth, load) in loads.iter_mut().enumerate() {
            let status = load.step(&mut world.rng);
            world.load(nth, status);
        }
        world.run(load::STEP);
        if samples % 8 == 0 {
            errors += world.measures.error();
        }
        samples += 1;
    }
    errors / f64::from((samples + 7) / 8)
}

/// Fails some members one after another, and returns the p99 detection time.
fn detect(world: &mut World, health: Health) -> Duration {
    world.measures.begin();
    let struck: Vec<usize> = (0..8.min(world.size().div_ceil(4))).map(|nth| nth * world.size() / 8).collect();
    for &nth in &struck {
        world.fail(nth, health);
        let pause = world.rng.random_range(500..1500);
        world.run(Duration::from_millis(pause));
    }
    world.run(SECOND * 12);
    let detected = std::mem::take(&mut world.measures.detected).into_iter();
    let detected: Vec<Duration> =
        detected.filter(|((observer, _), _)| !struck.contains(observer)).map(|(_, time)| time).collect();
    let expected = struck.len() * (world.size() - struck.len());
    assert_eq!(detected.len(), expected, "some members did not detect a failure");
    struck.iter().for_each(|&nth| world.restart(nth));
    p99(&detected).unwrap_or_default()
}

fn measure(size: usize) -> Figures {
    let mut world = World::new(size, 1);
    let mut loads: Vec<Load> = (0..size).map(|_| Load::new(&mut world.rng)).collect();
    let mut figures = Figures { size, ..Figures::default() };
    work(&mut world, &mut loads, load::STEP);
    figures.formed = settle(&mut world);
    world.run(SECOND * 10);

    world.measures.begin();
    world.run(SECOND * 20);
    figures.idle = world.measures.bytes_per_s(SECOND * 20);

    world.network.loss = 0.01;
    work(&mut world, &mut loads, SECOND * 5);
    world.measures.begin();
    // A small mesh needs longer to produce enough events.
    let time = SECOND * 30 * (64 / size as u32).max(1);
    figures.error = work(&mut world, &mut loads, time);
    figures.loaded = world.measures.bytes_per_s(time);
    figures.stale = p99(&world.measures.staleness).expect("loads changed");
    (figures.broadcast_stale, figures.broadcast) =
        broadcast::broadcast(size, figures.stale, 0.01, &world.network.delay);

    world.measures.begin();
    world.log();
    world.run(SECOND * 60);
    figures.logging = world.measures.bytes_per_s(SECOND * 60);

    figures.silence = detect(&mut world, Health::Silent);
    settle(&mut world);
    figures.evidence = detect(&mut world, Health::Killed);
    settle(&mut world);

    world.network.loss = 0.05;
    world.measures.begin();
    world.run(SECOND * 60);
    figures.suspicions = (world.measures.suspected + world.measures.dropped) as f64 * 60.0 / size as f64;

    world.network.loss = 0.0;
    settle(&mut world);
    world.measures.begin();
    let stopped = 0..4.min(size.div_ceil(4));
    stopped.clone().for_each(|nth| world.fail(nth * 2, Health::Silent));
    // Paused members count as alive, so a down verdict is a false positive.
    stopped.clone().for_each(|nth| world.measures.lives(nth * 2));
    world.run(SECOND * 2);
    stopped.for_each(|nth| world.resume(nth * 2));
    world.run(SECOND * 5);
    figures.stopped = (world.measures.suspected, world.measures.dropped);

    figures.healed = heal(&mut world);
    figures
}

/// Partitions the mesh in half for a while, and returns the convergence time after healing.
fn heal(world: &mut World) -> Duration {
    world.network.cut_at = Some(world.size() / 2);
    world.run(SECOND * 15);
    world.network.cut_at = None;
    settle(world)
}

fn plot(figures: &[Figures]) -> String {
    let line = |name, value: fn(&Figures) -> f64| plot::Line {
        name,
        points: figures.iter().map(|figures| (figures.size as f64, value(figures))).collect(),
    };
    let lines = [
        line("idle", |figures| figures.idle),
        line("at work", |figures| figures.loaded),
        line("periodic broadcast", |figures| figures.broadcast),
    ];
    plot::svg("What a member sends to know all others", "members", "bytes a second", &lines).unwrap()
}

#[test]
fn traffic_per_member_stays_low_at_every_mesh_size() {
    let sizes = std::env::var("COEL_SIZES").unwrap_or_else(|_| "3,8,32,128".into());
    let sizes = sizes.split(',').map(|size| size.parse().expect("COEL_SIZES"));
    println!("{}", Figures::HEAD);
    let all: Vec<Figures> = std::thread::scope(|scope| {
        let measured: Vec<_> = sizes.map(|size| scope.spawn(move || measure(size))).collect();
        let figures = measured.into_iter().map(|mesh| mesh.join().expect("no panic"));
        figures.inspect(|figures| println!("{}", figures.row())).collect()
    });
    if let Ok(path) = std::env::var("COEL_PLOT") {
        std::fs::write(path, plot(&all)).expect("COEL_PLOT");
    }
    all.iter().for_each(Figures::check);
}
