//! The stream of lines that answers `coel history`.

use std::ops::RangeInclusive;
use std::path::Path;

use coel_base::system::run_blocking;
use coel_os::channel::Stream;
use coel_store::{Log, LogItem, LogReader};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};

use super::client::broken;
use super::{ControlError, ControlRequest, Conversation, Scope, explain_older};
use crate::monitor::history::{History, HistoryEntry};

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum HistoryItem {
    Entry(HistoryEntry),
    /// The indices of entries that this node no longer has.
    Compacted(RangeInclusive<u64>),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum HistoryReply {
    Item(HistoryItem),
    End,
    /// Encoded like [`Reply::Failed`](super::Reply::Failed), with which the node refuses a request.
    Failed(String),
}

/// The client's end of the stream.
pub(crate) struct HistoryStream(Lines<BufReader<Stream>>);

/// Reads an entry only once the previous one is sent, so nothing queues up for a slow client.
pub(super) async fn send(mut conversation: Conversation, log: &Log, follow: bool) {
    let mut state = log.state();
    let mut reader = LogReader::new(log);
    let mut history = History::default();
    loop {
        let reply;
        (reply, reader, history) = run_blocking(move || (read(&mut reader, &mut history), reader, history)).await;
        if follow && matches!(reply, HistoryReply::End) {
            tokio::select! {
                changed = state.changed() => if changed.is_err() { return },
                () = conversation.closed() => return,
            }
            continue;
        }
        let line = serde_json::to_string(&reply).expect("replies are plain data") + "\n";
        let is_sent = conversation.stream.write_all(line.as_bytes()).await.is_ok();
        if !is_sent || !matches!(reply, HistoryReply::Item(_)) {
            return;
        }
    }
}

fn read(reader: &mut LogReader, history: &mut History) -> HistoryReply {
    match reader.read() {
        Ok(Some(LogItem::Entry(entry))) => HistoryReply::Item(HistoryItem::Entry(history.describe(&entry))),
        Ok(Some(LogItem::Compacted(indices))) => HistoryReply::Item(HistoryItem::Compacted(indices)),
        Ok(None) => HistoryReply::End,
        Err(error) => HistoryReply::Failed(error.to_string()),
    }
}

impl HistoryStream {
    /// Asks the node on `data` for its history. With `follow`, the stream has no end.
    pub(crate) async fn open(data: &Path, follow: bool) -> Result<Self, ControlError> {
        let (_, stream) = Scope::from(data).connect(ControlRequest::History { follow }).await?;
        Ok(Self(BufReader::new(stream).lines()))
    }

    /// The next item, or `None` after the last one.
    pub(crate) async fn next(&mut self) -> Result<Option<HistoryItem>, ControlError> {
        let line = self.0.next_line().await.map_err(broken)?;
        let line = line.ok_or_else(|| broken("it closed the connection"))?;
        match serde_json::from_str(&line).map_err(broken)? {
            HistoryReply::Item(item) => Ok(Some(item)),
            HistoryReply::End => Ok(None),
            HistoryReply::Failed(reason) => Err(explain_older(ControlError::Refused(reason))),
        }
    }
}
