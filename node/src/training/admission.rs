//! Admits training stages on a node, and sizes their memory.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use coel_os::sync::lock;
use coel_placement::size::Size;

use super::gate::Gate;
use super::wire::Fault;

/// The limits on training memory on one node.
#[derive(Debug, Clone, Copy)]
pub(super) struct MemoryBounds {
    /// The command's `--memory`.
    pub command: Option<u64>,
    /// The node's `--train-memory`.
    pub setting: Option<u64>,
    /// The machine's free memory.
    pub spare: u64,
    /// The GPU's free memory, if the stage runs on one.
    pub gpu: Option<u64>,
}

/// The memory granted to one stage, with a description of the tightest limit for error messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Grant {
    pub bytes: u64,
    bound: &'static str,
}

impl MemoryBounds {
    /// The memory for each of the `stages` that a run has on this node.
    pub fn grant(self, stages: u16) -> Grant {
        // Without an explicit limit, half of the free memory is left for the command, the page cache and other
        // programs.
        let free = match self.command.or(self.setting) {
            Some(_) => (self.spare, "the machine's free memory"),
            None => (self.spare / 2, "half of the machine's free memory; pass --memory to use more"),
        };
        let others = [
            (self.command, "--memory"),
            (self.setting, "the node's --train-memory"),
            (self.gpu, "the GPU's free memory; lower the node's --vram, or train on the CPU"),
        ];
        let others = others.into_iter().filter_map(|(bytes, bound)| Some((bytes?, bound)));
        let (bytes, bound) = std::iter::once(free).chain(others).min_by_key(|(bytes, _)| *bytes).unwrap_or(free);
        Grant { bytes: bytes / u64::from(stages.max(1)), bound }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "training there is limited to {} by {}", Size(self.bytes), self.bound)
    }
}

/// Admits one run at a time. Cloning is cheap.
#[derive(Clone, Default)]
pub(super) struct Runs(Arc<Mutex<Run>>);

#[derive(Default)]
struct Run {
    id: u64,
    client: String,
    /// The gates of the run's stages. A stage's thread holds its gate until it has freed all its memory.
    stages: Vec<Weak<Gate>>,
}

impl Run {
    fn check(&mut self, run: u64) -> Result<(), Fault> {
        self.stages.retain(|gate| gate.strong_count() > 0);
        if self.stages.is_empty() {
            Ok(())
        } else if self.id == run || self.stages.iter().filter_map(Weak::upgrade).all(|gate| gate.is_closed()) {
            Err(Fault::Lost("it is still ending an earlier run".into()))
        } else {
            Err(Fault::Failed(format!("it is already training for {}, and takes one run at a time", self.client)))
        }
    }
}

impl Runs {
    fn current(&self) -> MutexGuard<'_, Run> {
        lock(&self.0)
    }

    /// Fails if any training stage is running on this node.
    pub fn check_idle(&self, run: u64) -> Result<(), Fault> {
        self.current().check(run)
    }

    /// Admits one of the `stages` of `run`. The stage counts as running until the returned gate is dropped.
    pub fn admit(&self, run: u64, stages: u16, client: &str) -> Result<Arc<Gate>, Fault> {
        let mut current = self.current();
        // The check also forgets the stages that have ended, so it runs before they are counted.
        let checked = current.check(run);
        let joins_current_run = current.id == run && current.stages.len() < usize::from(stages);
        if !joins_current_run {
            checked?;
        }
        let gate = Arc::<Gate>::default();
        current.id = run;
        current.client = client.to_owned();
        current.stages.push(Arc::downgrade(&gate));
        Ok(gate)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn grant_uses_and_names_the_tightest_bound() {
        let grant = |command, setting, gpu, stages| {
            let Grant { bytes, bound } = MemoryBounds { command, setting, spare: 100, gpu }.grant(stages);
            (bytes, bound.split(';').next().unwrap())
        };
        assert_eq!(grant(None, None, None, 1), (50, "half of the machine's free memory"));
        assert_eq!(grant(Some(80), None, None, 1), (80, "--memory"));
        assert_eq!(grant(Some(80), Some(60), None, 2), (30, "the node's --train-memory"));
        assert_eq!(grant(Some(800), Some(600), None, 1), (100, "the machine's free memory"));
        assert_eq!(grant(None, None, Some(9), 0), (9, "the GPU's free memory"));
    }

    #[test]
    fn a_second_run_is_refused_during_training_and_can_retry_during_cleanup() {
        let runs = Runs::default();
        let stages = [runs.admit(1, 2, "desk").unwrap(), runs.admit(1, 2, "desk").unwrap()];
        assert!(runs.admit(1, 2, "desk").is_err(), "a third stage would exceed the node's memory");
        assert_matches!(runs.admit(2, 9, "attic").map(drop), Err(Fault::Failed(why)) if why.contains("desk"));
        assert!(matches!(runs.check_idle(1), Err(Fault::Lost(_))), "its own next attempt waits");
        stages.iter().for_each(|gate| gate.close());
        assert_matches!(runs.check_idle(2), Err(Fault::Lost(_)));
        drop(stages);
        assert!(runs.admit(2, 1, "attic").is_ok());
    }
}
