//! Collects the progress of all members' imports, loads, prefills and background work, for status, the dashboard and
//! errors.

use std::fmt;
use std::time::Duration;

use coel_base::text::single_line;
use coel_placement::Liveness;
use coel_placement::size::Size;
use coel_store::NodeId;
use serde::{Deserialize, Serialize};

use super::liveness;
use crate::catalog::progress::{Phase, Unit};
use crate::catalog::work::{Purpose, Step, TRANSFERRING, time_left};
use crate::mesh::advert::work::shown;
use crate::mesh::{MeshView, ModelView};

/// Separates a reason for waiting from the steps in progress.
const PROGRESS_SEPARATOR: &str = "; now ";
/// Maximum number of steps listed after a reason.
const LISTED_MAX: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WorkKind {
    /// The model is not registered yet.
    Import,
    Load,
    /// The prompt of a request that the member received.
    Prefill,
    /// Work that no request is waiting for.
    #[serde(other)]
    Background,
}

/// One member's current phase of work on one model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkStatus {
    pub node: NodeId,
    /// The member's label.
    pub name: String,
    pub kind: WorkKind,
    /// The model's name, or the source of an import.
    pub model: String,
    pub model_id: Option<String>,
    pub phase: String,
    pub unit: Option<Unit>,
    pub done: u64,
    /// 0 if it is not known.
    pub total: u64,
    /// Estimated time left in this phase.
    pub seconds_left: Option<u64>,
}

impl WorkStatus {
    pub(crate) fn is_for(&self, kind: WorkKind, model_id: &str) -> bool {
        self.kind == kind && self.model_id.as_deref() == Some(model_id)
    }

    /// Whether this is an import that is likely to register a model of this name.
    pub(crate) fn may_register(&self, name: &str) -> bool {
        let name = name.trim_start_matches("hf.co/").split(':').next().unwrap_or_default().to_lowercase();
        self.kind == WorkKind::Import && !name.is_empty() && self.model.to_lowercase().contains(&name)
    }

    /// A number that changes whenever a load of the model advances on any member.
    pub(crate) fn advance(all: &[Self], model_id: &str) -> u64 {
        all.iter().filter(|work| work.is_for(WorkKind::Load, model_id)).map(|work| work.done).fold(0, u64::wrapping_add)
    }

    /// The phase and the member, for a progress bar.
    pub fn what(&self) -> Phase {
        Phase { name: format!("{} on {}", self.phase, self.name).into(), unit: self.unit.clone() }
    }

    /// The load step that a single progress bar shows: the largest transfer, or the largest other step if nothing is
    /// being transferred.
    pub(crate) fn leading<'a>(all: &'a [Self], model_id: &str) -> Option<&'a Self> {
        let loads = all.iter().filter(|work| work.is_for(WorkKind::Load, model_id) && work.total > 0);
        loads.max_by_key(|work| (work.phase == TRANSFERRING.name, work.total))
    }

    /// Formats the status with its model, as in `importing /models/a: hashing weights on desk, 45 % of 14.0 GiB, about
    /// 12 s left`.
    pub(crate) fn with_model(&self) -> String {
        let importing = if self.kind == WorkKind::Import { "importing " } else { "" };
        format!("{importing}{}: {self}", single_line(&self.model))
    }
}

impl fmt::Display for WorkStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { done, total, .. } = *self;
        let background = if self.kind == WorkKind::Background { " in the background" } else { "" };
        write!(f, "{}{background} on {}", single_line(&self.phase), single_line(&self.name))?;
        let percent = (u128::from(done) * 100).checked_div(total.into());
        match (percent, &self.unit) {
            (None, _) => {}
            (Some(percent), None) => write!(f, ", {percent} %")?,
            (Some(percent), Some(Unit::Bytes)) => write!(f, ", {percent} % of {}", Size(total))?,
            (Some(_), Some(unit)) => write!(f, ", {done} of {total} {}", single_line(unit.name()))?,
        }
        self.seconds_left.map_or(Ok(()), |seconds| write!(f, ", {}", time_left(Duration::from_secs(seconds))))
    }
}

/// Strips the progress that [`ModelView::with_progress`] added to a reason.
pub(crate) fn without_progress(reason: &str) -> &str {
    reason.split(PROGRESS_SEPARATOR).next().unwrap_or(reason)
}

impl MeshView {
    /// The current work of all members that are not down, for all models.
    pub(crate) fn work(&self) -> Vec<WorkStatus> {
        let each = self.each_member(|node, peer| match peer {
            None => Some(self.offer().work().steps()),
            Some(peer) => (liveness(peer) != Liveness::Down).then(|| self.heard().steps(node, peer)),
        });
        let state = self.mesh();
        let labels = state.labels();
        let status = |(node, step): (NodeId, Step)| {
            // A prefill is advertised as a background step.
            let background_kind = if step.is_prefill() { WorkKind::Prefill } else { WorkKind::Background };
            let Step { purpose, what, done, total, left } = step;
            let (kind, model, id) = match purpose {
                Purpose::Import(source) | Purpose::Help(source) => (WorkKind::Import, source, None),
                Purpose::Load(id) => (WorkKind::Load, state.registration(id)?.name.clone(), Some(id)),
                Purpose::Background(id) => (background_kind, state.registration(id)?.name.clone(), Some(id)),
            };
            Some(WorkStatus {
                node,
                name: labels.of(node),
                kind,
                model,
                model_id: id.map(|id| id.to_string()),
                phase: what.name.into_owned(),
                unit: what.unit,
                done: done.min(total),
                total,
                seconds_left: left.map(|left| left.as_secs_f64().ceil() as u64),
            })
        };
        let steps = each.into_iter().flat_map(|(node, steps)| shown(steps).into_iter().map(move |step| (node, step)));
        steps.filter_map(status).collect()
    }

    /// Describes an import that is running on any member. If the mesh already has models, only an import that may
    /// register the `asked` name counts.
    pub(crate) fn import_progress(&self, asked: Option<&str>) -> Option<String> {
        let asked = asked.filter(|_| !self.mesh().models.is_empty());
        let is_meant = |work: &WorkStatus| match asked {
            Some(name) => work.may_register(name),
            None => work.kind == WorkKind::Import,
        };
        self.work().into_iter().find(is_meant).map(|work| work.with_model())
    }
}

impl ModelView {
    /// Appends the members' load progress for the model to a reason for waiting, slowest first.
    pub(crate) fn with_progress(&self, reason: String) -> String {
        let mut loads = self.work();
        let model = self.id().to_string();
        loads.retain(|work| work.is_for(WorkKind::Load, &model));
        loads.sort_by_key(|work| std::cmp::Reverse(work.seconds_left));
        let listed: Vec<_> = loads.iter().take(LISTED_MAX).map(ToString::to_string).collect();
        if listed.is_empty() { reason } else { format!("{reason}{PROGRESS_SEPARATOR}{}", listed.join("; ")) }
    }
}
