//! Runs scenarios: a workload on real nodes, over shaped links and with injected faults.
//!
//! The same requests run twice: undisturbed over unlimited links, then over the scenario's links with its events. A
//! report therefore always shows what the links and events cost. The machines are those of [`crate::network`], so
//! programs other than coel can run over the same links.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use coel_model::serve::setup::ExecutorKind;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::sync::watch;

use self::equal::held_equal;
use self::load::{LoadDriver, LoadReport};
use self::report::{Measured, Report};
use self::scenario::{Event, Scenario};
use self::timeline::{Happened, Record, Stage};
use self::workload::{Outcome, Request};
use self::writes::Writes;
use crate::cluster::mesh::Mesh;
use crate::progress::Progress;

pub(crate) mod command;
pub(crate) mod emulated;
mod equal;
pub(crate) mod load;
pub(crate) mod machines;
mod membership;
pub mod miniature;
pub mod optimum;
pub mod plot;
pub mod predictions;
mod readmission;
pub mod report;
mod rounds;
mod routes;
pub mod scenario;
mod ties;
mod timeline;
pub(crate) mod values;
pub(crate) mod verdict;
mod workload;
mod writes;

/// Name under which a scenario's model is registered.
pub(crate) const MODEL: &str = "model";
/// Minimum duration of one pass of a repeated workload, so that requests to a dead node do not spin in a tight loop.
const PASS_MIN: Duration = Duration::from_millis(250);

/// Runs a scenario in an empty mesh, with outside load during the disturbed run. Plots are written to the folder
/// `plots`, if there is one. Unmet expectations are listed in the report, not returned as errors.
pub(crate) async fn run(
    scenario: &Scenario,
    mesh: &mut Mesh,
    plots: Option<&Path>,
) -> Result<(Report, Option<LoadReport>)> {
    let mut progress = Progress::new();
    let outcome = experiment(scenario, mesh, plots, &mut progress).await;
    progress.clear();
    outcome
}

async fn experiment(
    scenario: &Scenario,
    mesh: &mut Mesh,
    plots: Option<&Path>,
    progress: &mut Progress,
) -> Result<(Report, Option<LoadReport>)> {
    let mut rng = SmallRng::seed_from_u64(scenario.seed);
    let requests = workload::requests(&scenario.workload, &scenario.asked(), &mut rng)?;
    let links = machines::start(scenario, mesh, progress).await?;

    let mut stage = Stage::new(scenario, mesh, &links);
    progress.step(format!("{} requests, undisturbed", requests.len()));
    let (undisturbed, _) = run_workload(&mut stage, &requests, &[]).await?;
    progress.done("the undisturbed run has ended");

    scenario.links.iter().for_each(|table| stage.reshape(table));
    let round_trips = machines::round_trips(stage.mesh.nodes()).await?;
    let shapes = stage.shapes();
    // Discard the lateness recorded so far, so that only the disturbed run counts.
    links.lock().take_lateness();
    // Each load episode has a start and an end.
    let events = scenario.events.len() + 2 * scenario.load.episodes.len();
    progress.step(format!("the same requests over the scenario's links, with {events} events"));
    if !scenario.load.episodes.is_empty() {
        stage.load = Some(LoadDriver::new(scenario, stage.mesh).await?);
    }
    let mut route_failures = routes::trunk_failures(scenario, stage.mesh).await?;
    let first_routes = routes::describe(scenario, stage.mesh).await;
    let watchers = routes::watch(scenario, stage.mesh);
    let begun = Instant::now();
    let writes = scenario.workload.writes_per_s.map(|rate| Writes::begin(stage.mesh.nodes(), rate));
    let (disturbed, record) = run_workload(&mut stage, &requests, &scenario.events).await?;
    let ended_s = begun.elapsed().as_secs_f64();
    let last_routes = routes::describe(scenario, stage.mesh).await;
    route_failures.extend(watchers.join_all().await.into_iter().flatten());
    route_failures.extend(routes::trunk_failures(scenario, stage.mesh).await?);
    let trace = stage.load.take().map(LoadDriver::into_trace);
    progress.done("the disturbed run has ended");
    let remote_rounds = match scenario.expect.remote_rounds {
        Some(wanted) => {
            progress.step("comparing the current placement with the best placement for the last requests");
            // The requests may have been sent several times.
            let last_pass = &disturbed[disturbed.len() - requests.len()..];
            Some(rounds::judge(scenario, stage.mesh, &requests, last_pass, wanted).await?)
        }
        None => None,
    };
    let agreement = match writes {
        Some(writes) => {
            progress.step("waiting for the nodes' logs to converge");
            let nodes = scenario.nodes.len();
            let members: Vec<_> = (0..nodes).filter(|index| stage.membership.includes(*index)).collect();
            Some(writes.end(stage.mesh, &members, nodes).await?)
        }
        None => None,
    };

    if let Some(folder) = plots {
        let plots = [
            ("links.svg", report::links_plot(scenario, &record).svg()),
            ("answers.svg", report::answers_plot(&undisturbed, &disturbed, &record).svg()),
        ];
        let load_plot =
            trace.as_ref().map(|trace| ("load.svg", load::chart(scenario, trace, &disturbed, &record.events)));
        for (name, svg) in plots.into_iter().chain(load_plot) {
            let path = folder.join(name);
            std::fs::write(&path, svg).with_context(|| format!("cannot write {}", path.display()))?;
        }
    }
    let mut equal = held_equal(scenario, links.lock().take_lateness().bound(0.99));
    let load = trace.as_ref().map(|trace| LoadReport::new(scenario, trace, &disturbed));
    // Other executors may break near-ties differently. The report's exact comparison of replies is then turned off,
    // and only differences that no near-tie explains are failures.
    let mut judged = scenario.clone();
    let mut unexplained = None;
    if scenario.expect.same_answers && stage.mesh.launcher().executor() != ExecutorKind::Tuned {
        judged.expect.same_answers = false;
        equal.push(ties::NOTE.into());
        unexplained = tokio::task::block_in_place(|| ties::unexplained(scenario, &requests, &undisturbed, &disturbed))?;
    }
    let mut report = Report::new(
        &judged,
        Measured { equal, shapes, round_trips, undisturbed, disturbed, remote_rounds, agreement, record },
    );
    report.failures.append(&mut stage.membership.failures);
    report.failures.extend(unexplained.into_iter().chain(route_failures));
    for (at_s, routes) in [(0.0, first_routes), (ended_s, last_routes)] {
        report.events.extend(routes.into_iter().map(|what| Happened { at_s, what }));
    }
    report.failures.extend(load.iter().flat_map(|load| load.failures(scenario)));
    report.events.extend(trace.into_iter().flat_map(|trace| trace.moves));
    report.events.sort_by(|a, b| a.at_s.total_cmp(&b.at_s));
    Ok((report, load))
}

/// Sends the requests while the events are applied. With outside load, a late join or a departure, the requests
/// repeat until all events have ended.
async fn run_workload(stage: &mut Stage<'_>, requests: &[Request], events: &[Event]) -> Result<(Vec<Outcome>, Record)> {
    let endpoints = machines::endpoints(stage.scenario, stage.mesh)?;
    let requests = requests.to_vec();
    let workload = stage.scenario.workload.clone();
    let repeats = stage.load.is_some() || (!events.is_empty() && stage.scenario.changes_members());
    let (set_over, is_over) = watch::channel(false);
    let answers = tokio::spawn(async move {
        let begun = Instant::now();
        let mut outcomes = Vec::new();
        loop {
            let offset = begun.elapsed();
            let pass = workload::ask(requests.clone(), endpoints.clone(), MODEL.into(), workload.clone()).await?;
            for outcome in pass {
                outcomes.push(Outcome { at_s: offset.as_secs_f64() + outcome.at_s, ..outcome });
            }
            // A closed channel means that the run has failed.
            if !repeats || *is_over.borrow() || is_over.has_changed().is_err() {
                return anyhow::Ok(outcomes);
            }
            tokio::time::sleep_until((begun + offset + PASS_MIN).into()).await;
        }
    });
    let record = stage.play(events, &answers, &set_over).await?;
    Ok((answers.await??, record))
}
