//! An in-memory database for a [`Simulation`], with sync latency, power cuts and full disks.
//!
//! It has the same guarantees as a real database, unless [`SimulatedDisk::unsynced`] breaks them on purpose.

use super::room::{FullDisk, WhenFull};
use super::{Ack, Database, Disk, DiskError, Keys, Write, WriteBatch};
use crate::runtime::simulation::Simulation;
use coel_os::sync::lock;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;

type Values = BTreeMap<Vec<u8>, Vec<u8>>;

/// One disk; cloning the handle is cheap. It outlives the processes that use it.
#[derive(Clone)]
pub struct SimulatedDisk(Arc<Device>);

struct Device {
    simulation: Simulation,
    /// The range of sync latencies.
    latency: Range<Duration>,
    contents: Mutex<Contents>,
    open: watch::Sender<()>,
    /// The full disk that is blocking writes, if any.
    blocked_by: watch::Sender<Option<FullDisk>>,
}

#[derive(Default)]
struct Contents {
    durable: Values,
    /// `durable` plus the pending batches.
    readable: Values,
    pending: VecDeque<(WriteBatch, Option<Ack>)>,
    syncing: bool,
    /// Counts power cuts and restores. A sync that started before one never completes.
    generation: u64,
    full: bool,
    when_full: WhenFull,
    /// Writes that are waiting for free space.
    held: Vec<Held>,
    /// Injected fault: writes to keys with this prefix are acknowledged but never synced.
    unsynced: Option<Vec<u8>>,
    /// Injected fault: writes to a full disk fail even under [`WhenFull::Wait`].
    never_waits: bool,
    /// Writes that were acknowledged without a sync, which a power cut loses.
    volatile: Vec<WriteBatch>,
}

struct Held {
    batch: WriteBatch,
    applied: Option<Ack>,
    durable: Ack,
}

/// A snapshot of a disk's durable contents.
#[derive(Clone)]
pub struct DiskImage(Values);

impl WriteBatch {
    fn apply(&self, values: &mut Values) {
        for write in &self.0 {
            match write {
                Write::Put { key, value } => drop(values.insert(key.clone(), value.clone())),
                Write::RemoveRange { from, until } => {
                    values.retain(|key, _| !(from..until).contains(&key));
                }
            }
        }
    }

    fn only_puts_with_prefix(&self, prefix: &[u8]) -> bool {
        self.0.iter().all(|write| matches!(write, Write::Put { key, .. } if key.starts_with(prefix)))
    }
}

impl SimulatedDisk {
    /// An empty disk, each of whose syncs takes a time in `latency`.
    pub fn new(simulation: &Simulation, latency: Range<Duration>) -> Self {
        Self(Arc::new(Device {
            simulation: simulation.clone(),
            latency,
            contents: Mutex::default(),
            open: watch::Sender::new(()),
            blocked_by: watch::Sender::default(),
        }))
    }

    /// Opens the disk for a new process.
    pub(crate) fn disk(&self) -> Disk {
        lock(&self.0.contents).when_full = WhenFull::default();
        Disk(Arc::new(self.clone()))
    }

    /// Cuts the power. Only the first `kept` pending writes survive. Pass `usize::MAX` to simulate a killed process,
    /// which loses none.
    pub fn cut_power(&self, kept: usize) {
        let mut contents = lock(&self.0.contents);
        let volatile = std::mem::take(&mut contents.volatile);
        let is_process_kill = kept == usize::MAX;
        if is_process_kill {
            volatile.iter().for_each(|batch| batch.apply(&mut contents.durable));
        }
        let kept = kept.min(contents.pending.len());
        let survivors: Vec<_> = contents.pending.drain(..kept).collect();
        survivors.iter().for_each(|(batch, _)| batch.apply(&mut contents.durable));
        let lost = (std::mem::take(&mut contents.pending), std::mem::take(&mut contents.held));
        contents.readable = contents.durable.clone();
        contents.syncing = false;
        contents.generation += 1;
        drop(contents);
        self.0.blocked_by.send_replace(None);
        // Drop outside the lock, because destructors wake the waiting tasks.
        drop((survivors, lost));
    }

    /// The number of writes that are not synced yet.
    pub fn pending(&self) -> usize {
        lock(&self.0.contents).pending.len()
    }

    /// The contents that are guaranteed to survive a power cut.
    pub fn image(&self) -> DiskImage {
        DiskImage(lock(&self.0.contents).durable.clone())
    }

    /// Restores an image. No process may be using the disk.
    pub fn restore(&self, DiskImage(values): &DiskImage) {
        let mut contents = lock(&self.0.contents);
        contents.durable = values.clone();
        contents.readable = values.clone();
        contents.pending.clear();
        contents.held.clear();
        contents.syncing = false;
        contents.generation += 1;
        drop(contents);
        self.0.blocked_by.send_replace(None);
    }

    /// Makes the disk full, or frees it and submits the waiting writes in order.
    pub fn fill(&self, full: bool) {
        let mut contents = lock(&self.0.contents);
        contents.full = full;
        if !full {
            let held = std::mem::take(&mut contents.held);
            drop(contents);
            self.0.blocked_by.send_replace(None);
            held.into_iter().for_each(|held| self.submit(held.batch, held.applied, held.durable));
        }
    }

    fn no_room(&self) -> FullDisk {
        FullDisk { path: self.path().into(), free_bytes: 0, needed_bytes: 1 }
    }

    /// Injects a fault: writes to keys with this `prefix` are acknowledged but never synced.
    pub fn unsynced(&self, prefix: &[u8]) {
        lock(&self.0.contents).unsynced = Some(prefix.into());
    }

    /// Injects a fault: writes to a full disk fail instead of waiting.
    pub fn refuses_when_full(&self) {
        lock(&self.0.contents).never_waits = true;
    }
}

impl Held {
    fn refuse(self, full: FullDisk) {
        if let Some(applied) = self.applied {
            applied(Err(full.clone().into()));
        }
        (self.durable)(Err(full.into()));
    }
}

impl Device {
    /// Makes the pending batches durable after a random latency, and repeats if more have arrived by then.
    fn sync(self: Arc<Self>) {
        let width = (self.latency.end - self.latency.start).as_nanos() as u64;
        let latency = self.latency.start + Duration::from_nanos(self.simulation.random() % width.max(1));
        let (count, generation) = {
            let contents = lock(&self.contents);
            (contents.pending.len(), contents.generation)
        };
        let simulation = self.simulation.clone();
        simulation.clone().spawn(async move {
            simulation.sleep(latency).await;
            let mut contents = lock(&self.contents);
            if contents.generation != generation {
                return;
            }
            let synced: Vec<_> = contents.pending.drain(..count).collect();
            synced.iter().for_each(|(batch, _)| batch.apply(&mut contents.durable));
            contents.syncing = !contents.pending.is_empty();
            let again = contents.syncing;
            drop(contents);
            synced.into_iter().filter_map(|(_, durable)| durable).for_each(|durable| durable(Ok(())));
            if again {
                self.sync();
            }
        });
    }
}

impl Database for SimulatedDisk {
    fn path(&self) -> &Path {
        Path::new("a simulated disk")
    }

    fn submit(&self, batch: WriteBatch, applied: Option<Ack>, durable: Ack) {
        let mut contents = lock(&self.0.contents);
        if contents.full && contents.when_full == WhenFull::Wait && !contents.never_waits {
            contents.held.push(Held { batch, applied, durable });
            drop(contents);
            self.0.blocked_by.send_replace(Some(self.no_room()));
            return;
        }
        if contents.full {
            drop(contents);
            return Held { batch, applied, durable }.refuse(self.no_room());
        }
        batch.apply(&mut contents.readable);
        let skips_sync = contents.unsynced.as_ref().is_some_and(|prefix| batch.only_puts_with_prefix(prefix));
        let starts_sync = if skips_sync {
            contents.volatile.push(batch);
            drop(contents);
            durable(Ok(()));
            false
        } else {
            contents.pending.push_back((batch, Some(durable)));
            let was_syncing = contents.syncing;
            contents.syncing = true;
            drop(contents);
            !was_syncing
        };
        if let Some(applied) = applied {
            applied(Ok(()));
        }
        if starts_sync {
            Arc::clone(&self.0).sync();
        }
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError> {
        Ok(lock(&self.0.contents).readable.get(key).cloned())
    }

    fn keys(&self, from: &[u8], until: &[u8]) -> Keys<'_> {
        let contents = lock(&self.0.contents);
        let keys: Vec<_> =
            contents.readable.range(from.to_vec()..until.to_vec()).map(|(key, _)| Ok(key.clone())).collect();
        Box::new(keys.into_iter())
    }

    fn open(&self) -> watch::Receiver<()> {
        self.0.open.subscribe()
    }

    fn when_full(&self, when_full: WhenFull) {
        let mut contents = lock(&self.0.contents);
        contents.when_full = when_full;
        if when_full == WhenFull::Refuse {
            let held = std::mem::take(&mut contents.held);
            drop(contents);
            self.0.blocked_by.send_replace(None);
            held.into_iter().for_each(|held| held.refuse(self.no_room()));
        }
    }

    fn full(&self) -> watch::Receiver<Option<FullDisk>> {
        self.0.blocked_by.subscribe()
    }
}
