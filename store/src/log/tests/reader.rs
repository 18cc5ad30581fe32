//! Reads a log while it grows, is compacted and is shut down.

use super::follow::Nobody;
use crate::log::raft::sled_log::SledLog;
use crate::log::reader::{LogItem, LogReader, ReadError, RetainedEntry};
use crate::{Log, MemberInfo, NodeId, Timing, Update, UpdateRefusal};
use coel_os::sync::lock;
use openraft::LogIdOptionExt;
use std::sync::Arc;
use std::time::Duration;

/// Commits an entry, which is refused if `count` is 0, and returns its index.
async fn set_replicas(log: &Log, count: u8) -> u64 {
    let outcome = log.update(Update::Replicas(count), Duration::from_secs(60)).await.unwrap();
    assert_eq!(outcome.is_ok(), count > 0);
    log.0.state.borrow().applied.index
}

fn entries(reader: &mut LogReader) -> Vec<RetainedEntry> {
    let entry = |item| match item {
        LogItem::Entry(entry) => *entry,
        LogItem::Compacted(range) => panic!("{range:?} are missing"),
    };
    std::iter::from_fn(|| reader.read().unwrap()).map(entry).collect()
}

#[tokio::test]
async fn a_reader_replays_outcomes_and_resumes_from_the_snapshot_after_a_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let timing = Timing { entries_kept: 2, ..Timing::default() };
    let log = Log::create(dir.path(), MemberInfo::default(), Arc::new(Nobody), timing).await.unwrap();
    let refused = set_replicas(&log, 0).await;
    let mut overtaken = LogReader::new(&log);
    let read = entries(&mut overtaken);
    assert!(read.iter().map(|entry| entry.index).eq(0..=refused));
    assert!(read.iter().all(|entry| entry.stored_ms.is_some()));
    let last = read.last().unwrap();
    assert_eq!((last.author, last.term), (Some(NodeId(1)), log.term()));
    assert_eq!(last.replay.as_ref().unwrap().refusal, Some(UpdateRefusal::Replicas(0)));

    for count in 1..5 {
        set_replicas(&log, count).await;
    }
    let covered = set_replicas(&log, 5).await;
    log.0.raft.trigger().snapshot().await.unwrap();
    log.0.raft.metrics().wait_for(|metrics| metrics.purged.index() == Some(covered - 2)).await.unwrap();
    set_replicas(&log, 6).await;
    for (reader, first) in [(&mut overtaken, refused + 1), (&mut LogReader::new(&log), 0)] {
        assert!(matches!(reader.read(), Ok(Some(LogItem::Compacted(range))) if range == (first..=covered - 2)));
        let read = entries(reader);
        let replicas_before = |entry: &RetainedEntry| Some(entry.replay.as_ref()?.before.settings.replicas());
        assert_eq!(Vec::from_iter(read.iter().map(replicas_before)), [None, None, Some(5)]);
        assert_eq!(read[2].state, **log.0.state.borrow());
    }
    let has_time = |index| {
        let disk = lock(&log.0.disk).clone().unwrap();
        SledLog::appended_ms_in(&disk, index).unwrap().is_some()
    };
    assert_eq!([covered - 2, covered - 1].map(has_time), [false, true]);

    log.shutdown().await;
    assert!(matches!(overtaken.read(), Err(ReadError::Closed)));
}
