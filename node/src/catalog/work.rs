//! Tracks the progress and estimated remaining time of this node's long-running tasks.
//!
//! Each worker holds a [`Task`] and reports its progress. This module spawns nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_store::ModelId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::progress::{Phase, Unit};

/// The rate is averaged over the last one to two windows of this length, so that it follows changes in network or CPU
/// load.
const RATE_WINDOW: Duration = Duration::from_secs(15);
/// A rate over a shorter span is too noisy to use.
const RATE_SPAN_MIN: Duration = Duration::from_secs(1);
/// An estimate expires after this long without a report, since the step may have stalled.
const ESTIMATE_AGE_MAX: Duration = Duration::from_secs(120);

/// The step in which a node downloads its assigned weights.
pub(crate) const TRANSFERRING: &Phase = &Phase::counting("transferring weights", Unit::Bytes);
/// The step in which a node reads its assigned weights from its own disk.
pub(crate) const LOADING: &Phase = &Phase::counting("loading weights", Unit::Bytes);
/// The step in which a request's prompt is computed.
pub(crate) const PREFILLING: &Phase = &Phase::counting("prefilling", Unit::Tokens);
/// The step in which a prompt waits for a slot, for KV pages, or for its prefix to be restored from disk.
pub(crate) const BEFORE_PREFILL: &Phase = &Phase::counting("waiting to prefill", Unit::Tokens);

/// The goal of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Purpose {
    /// Registering the model at this source.
    Import(String),
    /// Pulling a share of another member's import.
    Help(String),
    /// Loading a registered model into memory.
    Load(ModelId),
    /// Work that no request waits for. [Prefills](Step::is_prefill) also use this variant, because older releases could
    /// not decode an advert with a new one.
    Background(ModelId),
}

/// A task's progress. It is gossiped, so fields are only ever added, with a default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Step {
    pub purpose: Purpose,
    pub what: Phase,
    pub done: u64,
    /// 0 if it is not known.
    pub total: u64,
    pub left: Option<Duration>,
}

impl Step {
    pub fn is_prefill(&self) -> bool {
        [PREFILLING, BEFORE_PREFILL].contains(&&self.what)
    }

    /// The step with its estimate adjusted for a report that is `age` old.
    pub fn aged(self, age: Duration) -> Self {
        let left = if age < ESTIMATE_AGE_MAX { self.left.and_then(|left| left.checked_sub(age)) } else { None };
        Self { left, ..self }
    }
}

/// Formats a remaining time, such as `about 12 s left`.
pub(crate) fn time_left(left: Duration) -> String {
    match left.as_secs_f64().ceil().max(1.0) {
        seconds @ ..100.0 => format!("about {seconds} s left"),
        seconds @ ..6000.0 => format!("about {:.0} min left", seconds / 60.0),
        seconds => format!("about {:.1} h left", seconds / 3600.0),
    }
}

/// Estimates the remaining time of a phase from its recent rate. Pure.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    what: Phase,
    /// Two earlier samples, oldest first. The rate is measured since the older one. After each window, the older one is
    /// dropped and the current sample is added.
    marks: Option<[(Instant, u64); 2]>,
}

impl Pace {
    /// Records a sample and returns the estimate. `None` until there is a rate, and while there is no progress.
    pub fn left(&mut self, what: &Phase, done: u64, total: u64, now: Instant) -> Option<Duration> {
        let went_back = self.marks.is_some_and(|[_, (_, newer_done)]| done < newer_done);
        if self.what != *what || went_back {
            *self = Self { what: what.clone(), marks: None };
        }
        let marks = self.marks.get_or_insert([(now, done); 2]);
        let (newer_at, _) = marks[1];
        if now.duration_since(newer_at) >= RATE_WINDOW {
            *marks = [marks[1], (now, done)];
        }
        let (older_at, older_done) = marks[0];
        let span = now.duration_since(older_at);
        let advance = done - older_done;
        let seconds = total.checked_sub(done)? as f64 * span.as_secs_f64() / advance as f64;
        if span < RATE_SPAN_MIN {
            return None;
        }
        // Without progress, `seconds` is infinite or NaN, and the conversion fails.
        Duration::try_from_secs_f64(seconds).ok()
    }
}

/// The tasks of one node. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub(crate) struct Work(Arc<watch::Sender<Tasks>>);

#[derive(Debug, Default)]
pub(crate) struct Tasks(BTreeMap<u64, TaskState>);

#[derive(Debug, Default)]
struct TaskState {
    /// The latest report, and its time.
    step: Option<(Step, Instant)>,
    pace: Pace,
}

impl Work {
    pub fn begin(&self, purpose: Purpose) -> Task {
        let mut key = 0;
        self.0.send_if_modified(|Tasks(tasks)| {
            key = tasks.last_key_value().map_or(0, |(last, _)| last + 1);
            tasks.insert(key, TaskState::default());
            // Do not notify: the task is not visible until its first report.
            false
        });
        Task { work: self.clone(), key, purpose }
    }

    /// The current step of each task, oldest task first.
    pub fn steps(&self) -> Vec<Step> {
        let tasks = self.0.borrow();
        tasks.0.values().filter_map(|task| task.step.clone()).map(|(step, at)| step.aged(at.elapsed())).collect()
    }

    /// Notifies when a step begins, advances or ends.
    pub fn changes(&self) -> watch::Receiver<Tasks> {
        self.0.subscribe()
    }
}

/// A progress handle. The task is visible from its first [`set`](Self::set) until it is dropped.
#[derive(Debug)]
pub(crate) struct Task {
    work: Work,
    key: u64,
    purpose: Purpose,
}

impl Task {
    /// The estimated time left in the current step.
    pub fn left(&self) -> Option<Duration> {
        let (step, at) = self.work.0.borrow().0.get(&self.key)?.step.clone()?;
        step.aged(at.elapsed()).left
    }

    /// Reports `done` of `total`.
    pub fn set(&self, what: &Phase, done: u64, total: u64) {
        self.work.0.send_if_modified(|Tasks(tasks)| {
            let task = tasks.entry(self.key).or_default();
            let now = Instant::now();
            let left = task.pace.left(what, done, total, now);
            let step = Step { purpose: self.purpose.clone(), what: what.clone(), done, total, left };
            let is_changed = task.step.as_ref().is_none_or(|(before, _)| *before != step);
            task.step = Some((step, now));
            is_changed
        });
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.work.0.send_if_modified(|Tasks(tasks)| tasks.remove(&self.key).is_some_and(|task| task.step.is_some()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_follows_the_recent_rate_of_the_current_phase() {
        let (mut pace, start) = (Pace::default(), Instant::now());
        let mut left = |what: &'static str, second, done| {
            pace.left(&Phase::new(what), done, 10_000, start + Duration::from_secs(second)).map(|left| left.as_secs())
        };
        assert_eq!(left("a", 0, 4000), None, "resumed progress does not count towards the rate");
        assert_eq!(left("a", 15, 5500), Some(45));
        assert_eq!(left("a", 30, 5650), Some(435), "ten times as slow");
        assert_eq!(left("a", 45, 5650), None, "stalled");
        assert_eq!([left("a", 46, 0), left("a", 47, 1000)], [None, Some(9)], "begun again");
        assert_eq!([left("b", 48, 2000), left("b", 49, 6000), left("b", 50, 10_001)], [None, Some(1), None]);
    }

    #[test]
    fn an_estimate_counts_down_until_it_is_overdue_or_stale() {
        let aged = |left_s, age_s| {
            let (purpose, left) = (Purpose::Import("a".into()), Some(Duration::from_secs(left_s)));
            let step = Step { purpose, what: LOADING.clone(), done: 1, total: 2, left };
            step.aged(Duration::from_secs(age_s)).left.map(time_left).unwrap_or_default()
        };
        assert_eq!(
            [aged(10, 3), aged(10, 11), aged(610, 10), aged(9000, 0), aged(9000, 200)],
            ["about 7 s left", "", "about 10 min left", "about 2.5 h left", ""]
        );
    }

    #[test]
    fn task_is_visible_after_first_report_and_notifies_only_on_change() {
        let (work, purpose) = (Work::default(), Purpose::Load(ModelId([1; 32])));
        let (mut changes, task) = (work.changes(), work.begin(purpose.clone()));
        let mut seen = || {
            let is_told = changes.borrow_and_update().has_changed();
            (is_told, work.steps().len())
        };
        drop(work.begin(purpose));
        assert_eq!(seen(), (false, 0));
        for is_told in [true, false] {
            task.set(LOADING, 1, 4);
            assert_eq!(seen(), (is_told, 1));
        }
        drop(task);
        assert_eq!(seen(), (true, 0));
    }
}
