//! Scenarios: a workload on real nodes, over links of any quality, while things happen to them.
//!
//! Owns the order of a run. The invariant: the same requests are answered twice, first over links without limits and undisturbed, then over
//! the scenario's links with its events; so a report always says what the difference costs. The machines are those of [`crate::network`],
//! so other programs than coel can run in their place, over the same links.

use std::path::Path;

use anyhow::{Context, Result};
use rand::SeedableRng;
use rand::rngs::SmallRng;

use self::equal::held_equal;
use self::report::{Measured, Report};
use self::scenario::{Event, Scenario};
use self::timeline::{Record, Stage};
use self::workload::{Outcome, Request};
use self::writes::Writes;
use crate::mesh::Mesh;
use crate::progress::Progress;

pub(crate) mod emulated;
mod equal;
pub(crate) mod machines;
pub mod miniature;
pub mod optimum;
pub mod plot;
pub mod predictions;
pub mod report;
mod rounds;
pub mod scenario;
mod timeline;
pub(crate) mod values;
mod workload;
mod writes;

/// Name under which a scenario's model is registered.
pub(crate) const MODEL: &str = "model";

/// Runs a scenario in an empty mesh. Plots are written to the folder `plots`, if there is one.
///
/// # Errors
/// A step that failed. Expectations that do not hold are in the report.
pub async fn run(scenario: &Scenario, mesh: &mut Mesh, plots: Option<&Path>) -> Result<Report> {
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
) -> Result<Report> {
    let mut rng = SmallRng::seed_from_u64(scenario.seed);
    let requests = workload::requests(&scenario.workload, &scenario.asked(), &mut rng)?;
    let links = machines::start(scenario, mesh, progress).await?;

    let mut stage = Stage::new(scenario, mesh, &links);
    progress.step(format!("{} requests, undisturbed", requests.len()));
    let (undisturbed, _) = answer(&mut stage, &requests, &[]).await?;
    progress.done("the undisturbed run has ended");

    scenario.links.iter().for_each(|table| stage.reshape(table));
    let round_trips = machines::round_trips(stage.mesh.nodes()).await?;
    let shapes = stage.shapes();
    links.lock().take_lateness();
    progress.step(format!("the same requests over the scenario's links, with {} events", scenario.events.len()));
    let writes = scenario.workload.writes_per_s.map(|rate| Writes::begin(stage.mesh.nodes(), rate));
    let (disturbed, record) = answer(&mut stage, &requests, &scenario.events).await?;
    progress.done("the disturbed run has ended");
    let remote_rounds = match scenario.expect.remote_rounds {
        Some(wanted) => {
            progress.step("comparing the current placement with the best placement for the last requests");
            Some(rounds::judge(scenario, stage.mesh, &requests, &disturbed, wanted).await?)
        }
        None => None,
    };
    let agreement = match writes {
        Some(writes) => {
            progress.step("waiting for the nodes' logs to converge");
            Some(writes.end(stage.mesh, scenario.nodes.len()).await?)
        }
        None => None,
    };

    if let Some(folder) = plots {
        let plots = [
            ("links.svg", report::links_plot(scenario, &record)),
            ("answers.svg", report::answers_plot(&undisturbed, &disturbed, &record)),
        ];
        for (name, plot) in plots {
            let path = folder.join(name);
            std::fs::write(&path, plot.svg()).with_context(|| format!("cannot write {}", path.display()))?;
        }
    }
    let equal = held_equal(scenario, links.lock().take_lateness().bound(0.99));
    Ok(Report::new(
        scenario,
        Measured { equal, shapes, round_trips, undisturbed, disturbed, remote_rounds, agreement, record },
    ))
}

/// Has the nodes answer while events happen to them.
async fn answer(stage: &mut Stage<'_>, requests: &[Request], events: &[Event]) -> Result<(Vec<Outcome>, Record)> {
    let nodes = stage.mesh.nodes().iter().zip(&stage.scenario.nodes);
    let endpoints = nodes.map(|(node, table)| machines::endpoint(node, table)).collect::<Result<_>>()?;
    let workload = stage.scenario.workload.clone();
    let answers = tokio::spawn(workload::ask(requests.to_vec(), endpoints, MODEL.into(), workload));
    let record = stage.play(events, &answers).await?;
    Ok((answers.await??, record))
}
