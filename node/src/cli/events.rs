//! Tells the user at the terminal of a foreground node what happens in the mesh, in a few plain lines.
//!
//! The lines come from comparing one status with the next, so they agree with `coel status`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::time::{Duration, Instant};

use coel_base::text::single_line;
use coel_store::NodeId;

use super::console::note;
use super::{Failure, print, telemetry};
use crate::control::Scope;
use crate::monitor::status::{ModelState, ModelSummary, StatusDocument};

const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The pause as a multiple of the time that a status takes, which grows with the number of experts.
const PAUSE_FACTOR: u32 = 50;

/// Runs `work`. If stderr gets events instead of logs, prints those of the node on `data` meanwhile and afterwards, and
/// returns only if `work` fails.
pub(super) async fn beside(data: &Path, work: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    if !telemetry::is_plain() {
        return work.await;
    }
    let is_working = Cell::new(true);
    let work = async {
        work.await?;
        is_working.set(false);
        std::future::pending::<Result<(), Failure>>().await
    };
    tokio::select! {
        biased;
        failed = work => failed,
        never = follow(data, &is_working) => match never {},
    }
}

/// While the command `is_working`, it reports on its model itself, so only changes of members are printed.
async fn follow(data: &Path, is_working: &Cell<bool>) -> Infallible {
    let mut told = Told::default();
    loop {
        let asked = Instant::now();
        // The node takes no commands while it restarts.
        if let Ok(status) = Scope::from(data).status().await
            && status.has_joined()
        {
            let status = status.labelled();
            let mut lines = told.members(&status);
            if !is_working.get() {
                lines.extend(told.models(&status));
                lines.extend(told.next_step(&status));
            }
            lines.iter().for_each(|line| note(single_line(line)));
        }
        tokio::time::sleep((PAUSE_FACTOR * asked.elapsed()).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    /// It has just joined, and this node may not have heard from it yet.
    New,
    Up,
    Down,
}

/// The state that was last printed. Each method returns the lines that report a change. Pure.
#[derive(Default)]
struct Told {
    /// Empty before the first status.
    members: BTreeMap<NodeId, (String, Presence)>,
    /// The name and the latest line of each model, by id.
    models: BTreeMap<String, (String, String)>,
    next_step: String,
}

impl Told {
    fn members(&mut self, status: &StatusDocument) -> Vec<String> {
        let mut before = std::mem::take(&mut self.members);
        let is_first = before.is_empty();
        let mut lines = Vec::new();
        for node in &status.nodes {
            let name = &node.name;
            let seen = if node.liveness == "down" { Presence::Down } else { Presence::Up };
            let was = before.remove(&node.node_id).map(|(_, presence)| presence);
            match (was, seen) {
                (None, _) if !is_first => lines.push(format!("{name} joined the mesh.")),
                (Some(Presence::Up), Presence::Down) => lines.push(format!("{name} is down.")),
                (Some(Presence::Down), Presence::Up) => lines.push(format!("{name} is up.")),
                _ => {}
            }
            let is_new = was == Some(Presence::New) || (was.is_none() && !is_first);
            let presence = if is_new && seen == Presence::Down { Presence::New } else { seen };
            self.members.insert(node.node_id, (name.clone(), presence));
        }
        // Status does not say whether a node has left or was removed.
        lines.extend(before.into_values().map(|(name, _)| format!("{name} is no longer in the mesh.")));
        lines
    }

    fn models(&mut self, status: &StatusDocument) -> Vec<String> {
        let mut before = std::mem::take(&mut self.models);
        let mut lines = Vec::new();
        for model in &status.model_details {
            let was = before.remove(&model.id).map(|(_, line)| line);
            let line = describe(model, status).or_else(|| was.clone()).unwrap_or_default();
            // A model that has been on the disk all along is no news.
            let is_news = was.map_or(model.state != ModelState::Unloaded, |was| was != line);
            if is_news && !line.is_empty() {
                lines.push(line.clone());
            }
            self.models.insert(model.id.clone(), (model.name.clone(), line));
        }
        // An update removes the old version under the name that the new one has.
        let removed = before.into_values().filter(|(name, _)| status.models.iter().all(|model| model.name != *name));
        lines.extend(removed.map(|(name, _)| format!("{name} was removed.")));
        lines
    }

    fn next_step(&mut self, status: &StatusDocument) -> Option<String> {
        let step = print::next_step_when_settled(status).filter(|step| *step != self.next_step)?;
        self.next_step.clone_from(&step);
        Some(format!("Next: {step}."))
    }
}

/// A model's state as a sentence. `None` for one that only leads to another.
fn describe(model: &ModelSummary, status: &StatusDocument) -> Option<String> {
    let name = &model.name;
    match (model.state, &model.problem) {
        (ModelState::Loading, Some(_)) => Some(format!("{name} is unavailable; `coel status` says why.")),
        (ModelState::Loading, None) => Some(format!("Loading {name}.")),
        (ModelState::Loaded, _) => Some(format!("{name} is ready.{}", own_layers(model, status).unwrap_or_default())),
        (ModelState::Unloaded, _) => Some(format!("{name} is unloaded; a request loads it.")),
        (ModelState::Unloading | ModelState::Removing, _) => None,
    }
}

/// A sentence on the layers that this node runs. The status has roles only for the model that it describes.
fn own_layers(model: &ModelSummary, status: &StatusDocument) -> Option<String> {
    status.selected_model().filter(|selected| selected.id == model.id)?;
    let own = status.nodes.iter().find(|node| node.node_id == status.node_id)?;
    own.role.as_ref().filter(|role| role.runs_layers()).map(|role| format!(" This node runs {}.", role.headline()))
}
