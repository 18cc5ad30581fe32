//! Backs off a task that polls the view while every member is up and nothing changes.

use std::time::{Duration, Instant};

use coel_gossip::membership::liveness::Liveness;
use tokio::sync::watch::Receiver;

use crate::mesh::{MeshView, ModelView};
use crate::util::beat;

const PAUSE_MAX: Duration = Duration::from_secs(3);

/// Returns whether a value has changed since the last call.
type Probe = Box<dyn FnMut() -> bool + Send + Sync>;

fn probe<T: Send + Sync + 'static>(mut receiver: Receiver<T>) -> Probe {
    Box::new(move || receiver.borrow_and_update().has_changed())
}

pub(crate) struct Pace {
    probes: Vec<Probe>,
    quiet: Quiet,
}

impl Pace {
    pub fn new(view: &MeshView) -> Self {
        Self::with(view, probe(view.watch_mesh()), probe(view.offer().allowance()))
    }

    /// Like [`Self::new`], but entries for other models are no change.
    pub fn for_model(view: &ModelView) -> Self {
        Self::with(view, probe(view.watch_model()), probe(view.offer().allowance()))
    }

    fn with(view: &MeshView, state: Probe, allowance: Probe) -> Self {
        let peers = view.gossip().peers();
        let mut seen = Vec::new();
        let gossip: Probe = Box::new(move || {
            let peers = peers.borrow().clone();
            let versions = peers.values().map(|it| (it.liveness, it.started_ms, it.facts_version, it.status_version));
            let before = std::mem::replace(&mut seen, versions.collect());
            before != seen || peers.values().any(|it| it.liveness != Liveness::Up)
        });
        let probes = vec![
            gossip,
            state,
            probe(view.log().leader()),
            probe(view.log().voters()),
            probe(view.offer().any_changes()),
            allowance,
            probe(view.heard().changes()),
            probe(view.registry().subscribe()),
        ];
        Self { probes, quiet: Quiet::new(Instant::now()) }
    }

    /// Sleeps for `period`. While the view is unchanged and the caller has no work, it sleeps longer, up to
    /// [`PAUSE_MAX`]. Cancel-safe.
    pub async fn sleep(&mut self, period: Duration, has_work: impl Fn() -> bool) {
        loop {
            beat::sleep(period).await;
            let mut has_news = has_work();
            // Call every probe, so that each marks its value as seen.
            for probe in &mut self.probes {
                has_news |= probe();
            }
            if self.quiet.is_due(has_news, Instant::now()) {
                return;
            }
        }
    }
}

struct Quiet {
    since: Instant,
    polled: Instant,
}

impl Quiet {
    fn new(now: Instant) -> Self {
        Self { since: now, polled: now }
    }

    /// Whether to poll now. The pause is an eighth of the time since the last change. A timer that started at that
    /// change therefore fires late by at most an eighth of its duration.
    fn is_due(&mut self, has_news: bool, now: Instant) -> bool {
        if has_news {
            *self = Self::new(now);
        }
        let pause = PAUSE_MAX.min((self.polled - self.since) / 8);
        let is_due = now - self.polled >= pause;
        if is_due {
            self.polled = now;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_backs_off_until_a_change() {
        let start = Instant::now();
        let mut quiet = Quiet::new(start);
        let due: Vec<u32> = (1..=205).filter(|&turn| quiet.is_due(turn == 200, start + beat::PERIOD * turn)).collect();
        assert!(due.starts_with(&[1, 2, 3, 4]) && due.ends_with(&[200, 201, 202, 203, 204, 205]), "{due:?}");
        assert_eq!(due.iter().filter(|turn| (100..180).contains(*turn)).count(), 10);
    }
}
