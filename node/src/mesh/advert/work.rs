//! Selects the progress steps that an advert carries, and rate-limits their updates.

use std::time::{Duration, Instant};

use coel_base::text::abridged;
use tokio::sync::watch;
use tokio::time::sleep_until;

use super::activity::PROGRESS_GAP;
use crate::catalog::progress::Unit;
use crate::catalog::work::{Purpose, Step, Tasks, Work};

/// Enough for one import, and two tasks for each of eight models.
const STEPS_MAX: usize = 17;
/// The characters that remain of an abridged text, beside the note about the omission.
const ABRIDGED_CHARS: usize = 200;
/// Leaves room for that note, so that no text is abridged twice.
const TEXT_CHARS_MAX: usize = 2 * ABRIDGED_CHARS;
/// Minimum interval between adverts that only update background work, which may last for hours.
const BACKGROUND_GAP: Duration = Duration::from_secs(5);

/// The steps to display, bounded in number and size. Steps that help with another member's import are omitted, since
/// that member's progress includes them.
pub(in crate::mesh) fn shown(mut steps: Vec<Step>) -> Vec<Step> {
    let shorten = |text: &mut String| {
        if text.chars().count() > TEXT_CHARS_MAX {
            *text = abridged(text, ABRIDGED_CHARS).into_owned();
        }
    };
    steps.retain(|step| !matches!(step.purpose, Purpose::Help(_)));
    // Many queued prompts must not hide other work.
    steps.sort_by_key(Step::is_prefill);
    steps.truncate(STEPS_MAX);
    for step in &mut steps {
        shorten(step.what.name.to_mut());
        if let Some(Unit::Other(unit)) = &mut step.what.unit {
            shorten(unit);
        }
        if let Purpose::Import(source) = &mut step.purpose {
            shorten(source);
        }
    }
    steps
}

/// Resolves when the work's progress has changed and the next advert is due. The previous advert carried `said`, and
/// was sent at `said_at`. No timer runs until there is a change.
pub(super) async fn until_due(work: &Work, mut changes: watch::Receiver<Tasks>, said: &[Step], said_at: Instant) {
    let _ = changes.changed().await;
    // Wait in short steps, because the gap shrinks if other work begins meanwhile.
    let mut due = said_at;
    while due < said_at + gap(said, &shown(work.steps())) {
        due += PROGRESS_GAP;
        sleep_until(due.into()).await;
    }
}

fn gap(said: &[Step], now: &[Step]) -> Duration {
    let is_same_background_step = |(said, now): (&Step, &Step)| {
        matches!(now.purpose, Purpose::Background(_)) && !now.is_prefill() && said.what == now.what
    };
    if said.len() == now.len() && said.iter().zip(now).all(is_same_background_step) {
        BACKGROUND_GAP
    } else {
        PROGRESS_GAP
    }
}

#[cfg(test)]
mod tests {
    use coel_store::ModelId;

    use super::*;
    use crate::catalog::progress::Phase;

    fn step(purpose: Purpose, what: &str) -> Step {
        Step { purpose, what: Phase::parse(what), done: 1, total: 2, left: None }
    }

    #[test]
    fn only_continuing_background_work_uses_the_long_interval() {
        let background = |what| [step(Purpose::Background(ModelId([1; 32])), what)];
        let (slicing, load) = (background("slicing"), [step(Purpose::Load(ModelId([1; 32])), "loading")]);
        assert_eq!(gap(&slicing, &slicing), BACKGROUND_GAP);
        let others = [gap(&[], &slicing), gap(&slicing, &[]), gap(&background("other"), &slicing), gap(&load, &load)];
        assert_eq!(others, [PROGRESS_GAP; 4]);
    }

    #[test]
    fn limiting_steps_bounds_their_size_and_is_idempotent() {
        let long = "é".repeat(10_000);
        let sent = shown(vec![step(Purpose::Import(long.clone()), &long); 100]);
        assert!(sent.len() == STEPS_MAX && format!("{:?}", sent[0]).len() < 1000, "{:?}", sent[0]);
        assert_eq!(shown(sent.clone()), sent);
    }
}
