//! A durable database on sled, with a single writer thread.
//!
//! In sled 0.34.7, `flush()` does not fsync on Linux and concurrent `flush_async` calls deadlock. One thread therefore
//! does all writes, with group commit: it applies the queued batches, flushes, calls `fdatasync` on sled's `db` file,
//! and then acknowledges them together.
//!
//! After a failed write, the database rejects all further writes, because a failed fsync may have lost any page. A full
//! disk is not such a failure: it is detected before sled writes ([`super::room`]), and the batch is refused or waits
//! for space. A database that has lost acknowledged writes does not open ([`super::mark`]).
//!
//! Values longer than [`PART_BYTES`] are split across consecutive keys, because sled moves large pages to separate
//! files that the fdatasync would not cover.

use super::damage::{damaged, guarded};
use super::mark::Mark;
use super::room::{DATABASE_RESERVE_BYTES, FullDisk, Hold, Room, WhenFull};
use super::{Ack, Database, DiskError, Keys, OpenError, Write, WriteBatch, sync_folder};
use coel_os::access::create_private_folder;
use coel_os::sync::lock;
use coel_os::{clock::set_timer_slack, durable};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::watch;

/// Maximum size of one stored part. A page has at most 20 values, and sled keeps pages below 128 KiB inline.
const PART_BYTES: usize = 4096;
/// Maximum writes per fdatasync, which bounds the latency of a group's first write.
const SHARED_SYNC_MAX: usize = 64;
/// Capacity of the write queue. Nearly every caller waits for its own write, so it is not reached in practice.
const QUEUE_MAX: usize = 1024;
/// sled's page cache, in encoded bytes. Decoded pages take more, and the index of a large model fills any cache.
const CACHE_BYTES: u64 = 4 << 20;
/// The key of the last write's sequence number. No caller's key has this prefix.
const SEQUENCE_KEY: &[u8] = b"#";
/// Attempts to take sled's lock before concluding that another process has the folder. sled releases the lock shortly
/// after the last handle is dropped, and does not signal it.
const LOCK_TRIES: u32 = 10;
const LOCK_WAIT: Duration = Duration::from_millis(50);
/// Attempts to take the lock if this process has just closed the database. sled's thread pool keeps the lock until its
/// last write has finished, which takes seconds on a slow disk or a busy machine.
const REOPEN_LOCK_TRIES: u32 = 600;
/// The databases that this process has closed and has not tried to reopen.
static CLOSED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
/// Interval at which a blocked writer checks for free space.
const ROOM_PERIOD: Duration = Duration::from_secs(1);
/// Assumed write amplification: sled rewrites whole pages and keeps the old ones for a while.
const WRITES_PER_BYTE: u64 = 8;

/// The function that syncs sled's file, given the file and the database's folder. Tests replace `fdatasync` to observe
/// it or make it fail.
pub(crate) type SyncFile = Box<dyn FnMut(&File, &Path) -> std::io::Result<()> + Send>;

fn part_key(key: &[u8], part: usize) -> Vec<u8> {
    let mut full = Vec::with_capacity(key.len() + 4);
    full.extend_from_slice(key);
    full.extend_from_slice(&(part as u32).to_be_bytes());
    full
}

/// Adds `value` to `batch` under `key`, split into parts. Surplus parts of an earlier, longer value are ignored until
/// the key is removed. The first part starts with the value's length, in four bytes.
fn put(batch: &mut sled::Batch, key: &[u8], value: &[u8]) {
    let mut first = (value.len() as u32).to_be_bytes().to_vec();
    let head = value.len().min(PART_BYTES);
    first.extend_from_slice(&value[..head]);
    batch.insert(part_key(key, 0), first);
    for (part, bytes) in value[head..].chunks(PART_BYTES).enumerate() {
        batch.insert(part_key(key, part + 1), bytes);
    }
}

struct Job {
    batch: WriteBatch,
    applied: Option<Ack>,
    durable: Ack,
}

impl Job {
    fn refuse(self, error: DiskError) {
        if let Some(applied) = self.applied {
            applied(Err(error.clone()));
        }
        (self.durable)(Err(error));
    }
}

/// A database in a folder.
pub(super) struct SledDatabase {
    path: PathBuf,
    db: sled::Db,
    queue: Mutex<Option<SyncSender<Job>>>,
    writer: Mutex<Option<JoinHandle<()>>>,
    hold: Arc<Hold>,
    /// Dropped last, when the database is closed.
    open: watch::Sender<()>,
}

impl SledDatabase {
    /// Opens or creates the database in the folder `path`. `sync` replaces the fdatasync.
    pub fn open(path: &Path, sync: Option<SyncFile>) -> Result<Self, OpenError> {
        Self::open_in(path, sync, Room::of(path, DATABASE_RESERVE_BYTES))
    }

    fn open_in(path: &Path, sync: Option<SyncFile>, room: Room) -> Result<Self, OpenError> {
        let failed = |error: std::io::Error| OpenError::of_system(path, &error);
        // sled writes while it opens, and reports corruption if that fails on a full disk.
        let blame_full_disk = |error: OpenError| match error {
            OpenError::Damaged { .. } => room.probe().map_or_else(OpenError::from, |()| error),
            other => other,
        };
        create_private_folder(path).map_err(failed)?;
        room.check(0)?;
        prepare_files(path).map_err(failed)?;
        let db = open_sled(path).map_err(blame_full_disk)?;
        // sled does not sync its new configuration file, and cannot open with a partial one.
        durable::sync_path(&path.join("conf")).map_err(failed)?;
        let (mark, acknowledged) = Mark::open(path).map_err(failed)?;
        let number = check(&db, path, acknowledged).map_err(blame_full_disk)?;
        // Sync the directory entries too.
        sync_folder(path).map_err(failed)?;
        if let Some(parent) = path.parent() {
            sync_folder(parent).map_err(failed)?;
        }
        let file = File::options().read(true).write(true).open(path.join("db")).map_err(failed)?;
        let (queue, jobs) = sync_channel(QUEUE_MAX);
        let sync = sync.unwrap_or_else(|| Box::new(|file, _| durable::sync_data(file)));
        let hold = Arc::<Hold>::default();
        let mut writer = Writer {
            path: path.into(),
            db: db.clone(),
            file,
            jobs,
            sync,
            mark,
            number,
            room: room.clone(),
            hold: Arc::clone(&hold),
            failed: None,
        };
        let thread =
            std::thread::Builder::new().name("coel-disk".into()).spawn(move || writer.run()).map_err(failed)?;
        Ok(Self {
            path: path.into(),
            db,
            queue: Mutex::new(Some(queue)),
            writer: Mutex::new(Some(thread)),
            hold,
            open: watch::Sender::new(()),
        })
    }

    fn read_error(&self, error: impl ToString) -> DiskError {
        DiskError::Read { path: self.path.clone(), error: error.to_string() }
    }
}

impl Database for SledDatabase {
    fn path(&self) -> &Path {
        &self.path
    }

    fn submit(&self, batch: WriteBatch, applied: Option<Ack>, durable: Ack) {
        let queue = lock(&self.queue).clone();
        let job = Job { batch, applied, durable };
        let lost = match queue {
            Some(queue) => queue.send(job).err().map(|error| error.0),
            None => Some(job),
        };
        if let Some(job) = lost {
            job.refuse(DiskError::Closed(self.path.clone()));
        }
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError> {
        let read = |part| self.db.get(part_key(key, part)).map_err(|error| self.read_error(error));
        let Some(first) = read(0)? else { return Ok(None) };
        let Some((length, head)) = first.split_first_chunk::<4>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*length) as usize;
        let mut value = head.to_vec();
        let mut part = 1;
        while value.len() < length {
            let Some(next) = read(part)?.filter(|next| !next.is_empty()) else {
                return Ok(None);
            };
            value.extend_from_slice(&next);
            part += 1;
        }
        value.truncate(length);
        Ok(Some(value))
    }

    fn keys(&self, from: &[u8], until: &[u8]) -> Keys<'_> {
        let heads = self.db.range(from.to_vec()..until.to_vec()).keys();
        Box::new(heads.filter_map(move |key| match key {
            // Part 0 stands for the whole value.
            Ok(key) => {
                let (name, part) = key.split_last_chunk::<4>()?;
                (*part == [0; 4]).then(|| Ok(name.to_vec()))
            }
            Err(error) => Some(Err(self.read_error(error))),
        }))
    }

    fn open(&self) -> watch::Receiver<()> {
        self.open.subscribe()
    }

    fn when_full(&self, when_full: WhenFull) {
        self.hold.set(when_full);
    }

    fn full(&self) -> watch::Receiver<Option<FullDisk>> {
        self.hold.full()
    }
}

impl Drop for SledDatabase {
    fn drop(&mut self) {
        // The writer thread exits when its queue is closed. Joining it releases sled's lock before this call returns.
        drop(lock(&self.queue).take());
        self.hold.set(WhenFull::Refuse);
        let writer = lock(&self.writer).take();
        if let Some(writer) = writer {
            let _ = writer.join();
        }
        lock(&CLOSED).insert(self.path.clone());
    }
}

struct Writer {
    path: PathBuf,
    db: sled::Db,
    file: File,
    jobs: Receiver<Job>,
    sync: SyncFile,
    mark: Mark,
    /// The sequence number of the last write.
    number: u64,
    room: Room,
    hold: Arc<Hold>,
    failed: Option<DiskError>,
}

impl Writer {
    fn run(&mut self) {
        // Each iteration commits one group of jobs. A job that does not fit on the disk together with the group is
        // deferred: it starts the next group, so the current one is acknowledged before that job waits for space.
        let mut deferred = None;
        while let Some(first) = deferred.take().or_else(|| self.jobs.recv().ok()) {
            if let Err(full) = self.hold.wait(ROOM_PERIOD, || self.check_room(&first.batch, 0)) {
                first.refuse(full.into());
                continue;
            }
            let mut waiting = Vec::new();
            let mut bytes = 0;
            let mut next = Some(first);
            while let Some(job) = next {
                bytes += job.batch.bytes();
                let result = self.apply(job.batch);
                if let Some(applied) = job.applied {
                    applied(result);
                }
                waiting.push(job.durable);
                next = if waiting.len() < SHARED_SYNC_MAX { self.jobs.try_recv().ok() } else { None };
                deferred = next.take_if(|next| self.check_room(&next.batch, bytes).is_err());
            }
            let result = self.sync();
            for durable in waiting {
                durable(result.clone());
            }
        }
    }

    /// Checks that the batch fits on the disk, in addition to `others` unsynced bytes.
    fn check_room(&self, batch: &WriteBatch, others: u64) -> Result<(), FullDisk> {
        // A failed database rejects the batch anyway, with a more specific error.
        if self.failed.is_some() {
            return Ok(());
        }
        let bytes = others.saturating_add(batch.bytes()).saturating_mul(WRITES_PER_BYTE);
        if batch.only_removes() { self.room.for_removals().check(bytes) } else { self.room.check(bytes) }
    }

    /// Latches the first failure, so that every later write returns it.
    fn fail(&mut self, cause: &dyn std::error::Error) -> DiskError {
        let error = DiskError::Write { path: self.path.clone(), error: cause.to_string() };
        tracing::error!(%error, "the database accepts no more writes");
        self.failed = Some(error.clone());
        error
    }

    fn apply(&mut self, batch: WriteBatch) -> Result<(), DiskError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        self.write(batch).map_err(|error| self.fail(&error))
    }

    fn write(&mut self, batch: WriteBatch) -> sled::Result<()> {
        self.number += 1;
        let mut all = sled::Batch::default();
        all.insert(SEQUENCE_KEY, &self.number.to_be_bytes());
        for write in batch.0 {
            match write {
                Write::Put { key, value } => put(&mut all, &key, &value),
                Write::RemoveRange { from, until } => {
                    for key in self.db.range(from..until).keys() {
                        all.remove(key?);
                    }
                }
            }
        }
        self.db.apply_batch(all)
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        self.db.flush().map_err(|error| self.fail(&error))?;
        (self.sync)(&self.file, &self.path).map_err(|error| self.fail(&error))?;
        if let Err(error) = self.mark.set(self.number) {
            // On failure the mark lags behind, which is allowed.
            tracing::debug!(%error, "cannot update the database's durability mark");
        }
        Ok(())
    }
}

/// Prepares the files before sled opens them. Syncs the existing data, because sled snapshots it and fsyncs only the
/// snapshot. Deletes an incomplete snapshot, which sled would pick as the newest and then fail to open.
fn prepare_files(path: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            // Leave it if another process is writing it. Opening then fails on that process's lock.
            if !in_use(path)? {
                fs::remove_file(entry.path())?;
            }
        } else if name == "db" || name == "conf" {
            durable::sync_path(&entry.path())?;
        }
    }
    Ok(())
}

/// Whether another process holds sled's lock right now.
fn in_use(path: &Path) -> std::io::Result<bool> {
    match File::options().read(true).write(true).open(path.join("db")) {
        Ok(file) => match file.try_lock() {
            Ok(()) => file.unlock().map(|()| false),
            Err(fs::TryLockError::WouldBlock) => Ok(true),
            Err(fs::TryLockError::Error(error)) => Err(error),
        },
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Reads the whole database to detect corruption at startup. Returns the last write's sequence number.
fn check(db: &sled::Db, path: &Path, acknowledged: u64) -> Result<u64, OpenError> {
    let read = guarded(|| {
        db.iter().try_for_each(|value| value.map(drop))?;
        db.get(SEQUENCE_KEY)
    });
    let number = read.map_err(|error| damaged(path, &error))?;
    let number = number.and_then(|bytes| (*bytes).try_into().ok()).map_or(0, u64::from_be_bytes);
    if number < acknowledged {
        let lost = acknowledged - number;
        let error = format!("the last {lost} of {acknowledged} acknowledged writes are missing");
        return Err(OpenError::Damaged { path: path.join("db"), error });
    }
    Ok(number)
}

/// Whether the error is from the operating system, rather than sled's report of corrupt files.
fn is_of_system(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{InvalidData, Other, UnexpectedEof};
    !matches!(error.kind(), InvalidData | Other | UnexpectedEof)
}

/// Runs `work` so that the threads it starts inherit an hour of timer slack. sled's seven I/O threads are woken when
/// there is work, but would also wake needlessly every second.
fn with_slack_timers<T>(work: impl FnOnce() -> T) -> T {
    set_timer_slack(Duration::from_secs(3600));
    let output = work();
    set_timer_slack(Duration::ZERO);
    output
}

/// sled starts its I/O threads at the first recovery or write.
fn start_threads(db: sled::Db) -> sled::Result<sled::Db> {
    if !db.was_recovered() {
        db.flush()?;
    }
    Ok(db)
}

fn open_sled(path: &Path) -> Result<sled::Db, OpenError> {
    let config =
        || sled::Config::new().path(path).cache_capacity(CACHE_BYTES).flush_every_ms(None).mode(sled::Mode::LowSpace);
    let tries = if lock(&CLOSED).remove(path) { REOPEN_LOCK_TRIES } else { LOCK_TRIES };
    for tries_left in (0..tries).rev() {
        match with_slack_timers(|| guarded(|| config().open().and_then(start_threads))) {
            Ok(db) => return Ok(db),
            // sled has no error kind for a held lock.
            Err(sled::Error::Io(error)) if error.to_string().starts_with("could not acquire lock") => {
                if tries_left == 0 {
                    break;
                }
                std::thread::sleep(LOCK_WAIT);
            }
            Err(sled::Error::Io(error)) if is_of_system(&error) => {
                return Err(OpenError::of_system(path, &error));
            }
            Err(error) => return Err(damaged(path, &error)),
        }
    }
    Err(OpenError::InUse { path: path.into() })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::super::Disk;
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering};

    /// Opens a database whose reported free space is half of its reserve plus `free`.
    fn open_with_free_space(folder: &Path, free: &Arc<AtomicU64>) -> Result<Disk, OpenError> {
        let free = Arc::clone(free);
        let room = Room::of(folder, DATABASE_RESERVE_BYTES)
            .with(move |_| Ok((DATABASE_RESERVE_BYTES / 2).saturating_add(free.load(Ordering::Relaxed))));
        Ok(Disk(Arc::new(SledDatabase::open_in(folder, None, room)?)))
    }

    fn value(key: &[u8], bytes: usize) -> WriteBatch {
        let mut batch = WriteBatch::default();
        batch.put(key, &vec![7; bytes]);
        batch
    }

    #[test]
    fn reopening_waits_for_a_lock_that_this_process_still_holds() {
        let folder = tempfile::tempdir().unwrap();
        let database = SledDatabase::open(folder.path(), None).unwrap();
        let leftover = database.db.clone();
        assert!(matches!(SledDatabase::open(folder.path(), None), Err(OpenError::InUse { .. })));
        drop(database);
        let release = std::thread::spawn(move || {
            std::thread::sleep(3 * LOCK_TRIES * LOCK_WAIT);
            drop(leftover);
        });
        SledDatabase::open(folder.path(), None).unwrap();
        release.join().unwrap();
    }

    #[tokio::test]
    async fn a_full_disk_refuses_writes_without_losing_data() {
        let (folder, free) = (tempfile::tempdir().unwrap(), Arc::new(AtomicU64::new(u64::MAX)));
        let disk = open_with_free_space(folder.path(), &free).unwrap();
        disk.write(value(b"a", 9)).await.unwrap();
        free.store(0, Ordering::Relaxed);
        let refused = disk.write(value(b"b", 9)).await.unwrap_err();
        assert!(matches!(&refused, DiskError::Full(full) if full.path == folder.path()), "{refused}");
        let mut removal = WriteBatch::default();
        removal.remove_range(b"x", b"y");
        disk.write(removal).await.unwrap();
        assert_eq!((disk.get(b"a").unwrap(), disk.get(b"b").unwrap()), (Some(vec![7; 9]), None));
        free.store(u64::MAX, Ordering::Relaxed);
        disk.write(value(b"b", 9)).await.unwrap();
        disk.closed().await;

        free.store(0, Ordering::Relaxed);
        let full = open_with_free_space(folder.path(), &free).map(drop).unwrap_err();
        assert!(matches!(full, OpenError::Full(_)), "{full}");
        free.store(u64::MAX, Ordering::Relaxed);
        assert_eq!(open_with_free_space(folder.path(), &free).unwrap().get(b"b").unwrap(), Some(vec![7; 9]));
    }

    #[tokio::test]
    async fn blocked_writes_complete_when_space_is_freed() {
        let (folder, free) = (tempfile::tempdir().unwrap(), Arc::new(AtomicU64::new(u64::MAX)));
        let disk = open_with_free_space(folder.path(), &free).unwrap();
        disk.when_full(WhenFull::Wait);
        free.store(DATABASE_RESERVE_BYTES, Ordering::Relaxed);
        disk.write(value(b"small", 9)).await.unwrap();
        let (waiting, mut full) = (disk.clone(), disk.full());
        let large = tokio::spawn(async move { waiting.write(value(b"large", 4 << 20)).await });
        full.wait_for(Option::is_some).await.unwrap();
        let waiting = disk.clone();
        let later = tokio::spawn(async move { waiting.write(value(b"later", 9)).await });
        assert_eq!(disk.get(b"large").unwrap(), None);
        free.store(u64::MAX, Ordering::Relaxed);
        large.await.unwrap().unwrap();
        later.await.unwrap().unwrap();
        assert_eq!(*disk.full().borrow(), None);

        free.store(0, Ordering::Relaxed);
        let waiting = disk.clone();
        let given_up = tokio::spawn(async move { waiting.write(value(b"given up", 9)).await });
        full.wait_for(Option::is_some).await.unwrap();
        disk.when_full(WhenFull::Refuse);
        assert_matches!(given_up.await.unwrap(), Err(DiskError::Full(_)));
    }
}
