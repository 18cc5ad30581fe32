//! Gathers the records of requests from all members. Each keeps only those of the requests that it has received.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coel_base::metrics::Metrics;
use coel_base::requests::Record;
use coel_gossip::{Incoming, Protocol};

use super::MeshView;
use super::rpc::fan_out;

/// A question is the start of an id, or empty for the list. The reply is the JSON of the [`Record`]s.
pub(crate) const PROTOCOL: Protocol = Protocol::new("/coel/requests/1", 4 << 20);
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(crate) struct MeshRequests {
    pub view: MeshView,
    pub metrics: Arc<Metrics>,
}

impl MeshRequests {
    /// The records of the members that reply, newest first: those that match `id`, or else all without their spans.
    pub async fn gather(&self, id: Option<&str>) -> Vec<Record> {
        let question = Bytes::from(id.unwrap_or_default().to_owned());
        let own = (self.view.node(), self.own(&question));
        let replies = fan_out::ask(&self.view, PROTOCOL, move |_| question.clone(), REPLY_TIMEOUT).await;
        let others = replies.into_iter().map(|(node, reply)| (node, decode(&reply)));
        let labels = self.view.mesh().labels();
        let mut all = Vec::new();
        for (node, records) in others.chain([own]) {
            all.extend(records.into_iter().map(|record| Record { node: labels.of(node), ..record }));
        }
        all.sort_by_key(|record| Reverse(record.started_ms));
        all
    }

    fn own(&self, question: &[u8]) -> Vec<Record> {
        let journal = &self.metrics.journal;
        if question.is_empty() { journal.list() } else { journal.find(&String::from_utf8_lossy(question)) }
    }

    /// Answers the members' questions, until the swarm stops.
    pub async fn serve(self, incoming: Incoming) {
        let answer = move |question: Bytes| {
            std::future::ready(serde_json::to_vec(&self.own(&question)).expect("records are plain data"))
        };
        fan_out::serve(incoming, answer).await;
    }
}

fn decode(reply: &[u8]) -> Vec<Record> {
    serde_json::from_slice(reply).unwrap_or_default()
}
