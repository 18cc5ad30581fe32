//! The thread that encrypts, writes and reads an engine's records.
//!
//! It runs commands in order and replies to each. A record counts towards the queue's size limit until the compute
//! thread has taken its reply.
//!
//! Commands and the replies to writes are passed in batches. If the two threads share a core, every message costs two
//! context switches.

use std::{
    collections::VecDeque,
    mem,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::mpsc::{Sender, channel},
    task::{Context, Poll},
    thread,
};

use coel_kernels::tally::{Tallied, Tally};
use coel_weights::slices::Precision;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::catalog::Source;
use crate::serve::{
    disk::{Draft, Entry, Kind, ModelCache, Prefix, Refusal, TRAILER_BYTES, Track},
    lineage::Keys,
    results::Origin,
};

/// The queue accepts another record while it holds less than this many bytes. Copying this much delays a layer by about
/// a millisecond.
const QUEUE_BYTES: usize = 4 << 20;
/// Bounds the queue when records are tiny.
const QUEUE_COMMANDS: usize = 256;

pub(super) struct NewEntry {
    pub(super) entry: Entry,
    /// The page key that `tracks` derive from.
    pub(super) key: u64,
    pub(super) tracks: Vec<Track>,
    /// The size of all records.
    pub(super) bytes: usize,
    pub(super) origin: Origin,
}

pub(super) enum Command {
    Read {
        restore: u64,
        source: Source,
    },
    Touch {
        records: Vec<(Kind, Prefix, Track)>,
        used_ms: u64,
    },
    /// Starts a new entry, and drops the previous one if it is incomplete.
    Begin(Box<NewEntry>),
    /// The next track's record. The last one commits the entry.
    Push(Vec<u8>),
    /// Ends the writes of a chat.
    End,
}

pub(super) enum Reply {
    Done,
    Read {
        restore: u64,
        record: Option<Record>,
    },
    /// A run was not stored, so the chat's later entries are skipped.
    Refused,
    /// The chat's plan relies on files that have been deleted, so its entries are skipped until it is planned again.
    Outdated,
    Ended,
}

/// A record's plaintext: the exported bytes, their origin as JSON, and the JSON's length as a little-endian `u32`.
pub(super) struct Record {
    pub(super) bytes: Vec<u8>,
    pub(super) origin: Origin,
}

impl Record {
    fn trailer(origin: &Origin) -> Vec<u8> {
        let precisions = Precision::ALL.map(|precision| origin.precisions.contains(&precision));
        let mut trailer = serde_json::json!([precisions, origin.classes]).to_string().into_bytes();
        trailer.extend((trailer.len() as u32).to_le_bytes());
        trailer
    }

    fn parse(mut bytes: Vec<u8>) -> Option<Self> {
        let (rest, length) = bytes.split_last_chunk::<4>()?;
        let json_start = rest.len().checked_sub(u32::from_le_bytes(*length) as usize)?;
        let (used, classes): (Vec<bool>, Vec<String>) = serde_json::from_slice(&rest[json_start..]).ok()?;
        let precisions = Precision::ALL.into_iter().zip(used).filter_map(|(it, is_used)| is_used.then_some(it));
        bytes.truncate(json_start);
        Some(Self { bytes, origin: Origin { precisions: precisions.collect(), classes } })
    }
}

/// The compute thread's end of the queue. Dropping it ends the I/O thread.
pub(super) struct Io {
    queued: Vec<Command>,
    commands: Sender<Vec<Command>>,
    /// Its batches are never empty.
    replies: UnboundedReceiver<VecDeque<Reply>>,
    arrived: VecDeque<Reply>,
    /// The size of each unanswered command's record.
    sizes: VecDeque<usize>,
    records: Tally,
}

impl Io {
    pub(super) fn start(cache: ModelCache, keys: Keys) -> std::io::Result<Self> {
        let (commands, queue) = channel::<Vec<Command>>();
        let (answers, replies) = unbounded_channel::<VecDeque<Reply>>();
        let mut files = Files { cache, keys, open: None, noted_key: None, is_refused: false, has_warned: false };
        thread::Builder::new().name("coel-cache".into()).spawn(move || {
            let mut unsent = VecDeque::new();
            for batch in queue {
                let count = batch.len();
                for (index, command) in batch.into_iter().enumerate() {
                    if answers.is_closed() {
                        return;
                    }
                    let ends_batch = index + 1 == count;
                    // A read is answered at once, so that its record is imported while the next one is read.
                    let must_send = ends_batch || matches!(command, Command::Read { .. });
                    unsent.push_back(files.guarded(command));
                    if must_send {
                        let _ = answers.send(mem::take(&mut unsent));
                    }
                }
            }
        })?;
        let records = Tally::new(Tallied::PromptCache, 0);
        Ok(Self { queued: Vec::new(), commands, replies, arrived: VecDeque::new(), sizes: VecDeque::new(), records })
    }

    pub(super) fn has_space(&self) -> bool {
        self.sizes.len() < QUEUE_COMMANDS && self.sizes.iter().sum::<usize>() < QUEUE_BYTES
    }

    /// Queues a command for the next [`Self::submit`].
    pub(super) fn queue(&mut self, command: Command, bytes: usize) {
        self.sizes.push_back(bytes);
        self.records.set(self.sizes.iter().sum());
        self.queued.push(command);
    }

    pub(super) fn submit(&mut self) {
        if !self.queued.is_empty() {
            let _ = self.commands.send(mem::take(&mut self.queued)); // The thread outlives `self`.
        }
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.arrived.is_empty()
            && let Poll::Ready(Some(replies)) = self.replies.poll_recv(context)
        {
            self.arrived = replies;
        }
        if self.arrived.is_empty() { Poll::Pending } else { Poll::Ready(()) }
    }

    pub(super) fn take_reply(&mut self) -> Option<Reply> {
        if self.arrived.is_empty() {
            self.arrived = self.replies.try_recv().ok()?;
        }
        self.sizes.pop_front();
        self.records.set(self.sizes.iter().sum());
        self.arrived.pop_front()
    }
}

struct OpenEntry {
    draft: Draft,
    trailer: Vec<u8>,
    records_left: usize,
}

struct Files {
    cache: ModelCache,
    keys: Keys,
    open: Option<OpenEntry>,
    /// The page key that was last added to the store's note while writing the current chat.
    noted_key: Option<u64>,
    /// Whether the current chat's remaining writes are skipped.
    is_refused: bool,
    has_warned: bool,
}

impl Files {
    /// Requests wait for replies, so even a panic must yield one.
    fn guarded(&mut self, command: Command) -> Reply {
        let failed = match &command {
            Command::Read { restore, .. } => Reply::Read { restore: *restore, record: None },
            Command::End => Reply::Ended,
            _ => Reply::Refused,
        };
        catch_unwind(AssertUnwindSafe(|| self.run(command))).unwrap_or(failed)
    }

    fn run(&mut self, command: Command) -> Reply {
        // No other entry depends on a resume point, so the chat's writes can continue if the store refuses one.
        let is_optional = matches!(&command, Command::Begin(new) if new.entry.kind == Kind::State);
        let written = match command {
            Command::Read { restore, source: Source { kind, end, track, .. } } => {
                return Reply::Read { restore, record: self.cache.read(kind, &end, &track).and_then(Record::parse) };
            }
            Command::End => {
                self.open = None;
                self.noted_key = None;
                self.is_refused = false;
                return Reply::Ended;
            }
            Command::Touch { records, used_ms } => {
                if self.cache.detect_deletion(&records) {
                    self.is_refused = true;
                    return Reply::Outdated;
                }
                records.iter().for_each(|(kind, end, track)| self.cache.touch(*kind, end, track, used_ms));
                Ok(())
            }
            _ if self.is_refused => Ok(()),
            Command::Begin(new) => self.begin(&new),
            Command::Push(bytes) => self.push(bytes),
        };
        let Err(refusal) = written else { return Reply::Done };
        tracing::debug!(%refusal, "an entry was not written to the disk cache");
        if matches!(refusal, Refusal::Io(_) | Refusal::DailyCap) && !self.has_warned {
            self.has_warned = true;
            tracing::warn!(%refusal, "cannot write prompts to the disk cache");
        }
        self.is_refused = !is_optional;
        if is_optional { Reply::Done } else { Reply::Refused }
    }

    fn begin(&mut self, new: &NewEntry) -> Result<(), Refusal> {
        self.open = None;
        let trailer = Record::trailer(&new.origin);
        let records_left = new.tracks.len();
        let draft = self.cache.begin(new.entry, &new.tracks, (new.bytes + records_left * trailer.len()) as u64)?;
        let is_new_key = self.noted_key != Some(new.key);
        self.noted_key = Some(new.key);
        if is_new_key && let Some(note) = self.keys.save(new.key, &self.cache.note()) {
            self.cache.set_note(&note);
        }
        self.open = Some(OpenEntry { draft, trailer, records_left });
        Ok(())
    }

    fn push(&mut self, mut bytes: Vec<u8>) -> Result<(), Refusal> {
        let Some(mut open) = self.open.take() else { return Ok(()) };
        bytes.reserve_exact(open.trailer.len() + TRAILER_BYTES);
        bytes.extend_from_slice(&open.trailer);
        open.draft.push(bytes)?;
        open.records_left -= 1;
        if open.records_left == 0 {
            return open.draft.commit();
        }
        self.open = Some(open);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::serve::disk::PromptCache;

    #[test]
    fn a_batch_of_writes_wakes_the_compute_thread_once() {
        let mut io = Io::start(PromptCache::default().model([0; 32]), Keys::new(0..1)).unwrap();
        (0..3).for_each(|_| io.queue(Command::Push(Vec::new()), 0));
        io.submit();
        assert_eq!(io.replies.blocking_recv().map(|replies| replies.len()), Some(3));
    }
}
