//! Continues a reply on another node when the one that was serving it is lost.
//!
//! Invariant: requests, and with them the API key, go only to the local node, to addresses that the user listed, and to
//! those that the local node reports for its mesh, if they have HTTPS or are on loopback. No other node can add an
//! address.

use std::io;
use std::time::{Duration, Instant};

use coel_api::service::CONTINUE_FINAL_MESSAGE;
use coel_calls::wait::WAIT_MAX;
use serde_json::{Value, json};

use super::api::{ChatApi, Delta, Finished, Node, ReplyError};
use crate::cli::console::note;

/// Delay before retrying nodes that are not ready.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Sends each message to the node that served the last one, or else to the first other node that replies.
pub struct Failover {
    api: ChatApi,
    local: Option<Node>,
    /// The nodes that the user gave with `--fallback`.
    listed: Vec<Node>,
    /// The other nodes of the mesh, as the local node reports them.
    learned: Vec<Node>,
    current: Node,
}

impl Failover {
    /// `None` if there is no node to ask.
    pub fn new(api: ChatApi, local: Option<Node>, listed: Vec<Node>) -> Option<Self> {
        let current = local.as_ref().or(listed.first())?.clone();
        Some(Self { api, local, listed, learned: Vec::new(), current })
    }

    /// Refreshes the list of fallback nodes from the local node. Does nothing after a failover to another node.
    pub async fn learn_nodes(&mut self) {
        if self.local.as_ref() == Some(&self.current)
            && let Some(nodes) = self.api.other_nodes(&self.current).await
        {
            self.learned = nodes;
        }
    }

    /// All known nodes without duplicates, in the order in which they are tried.
    fn nodes(&self) -> Vec<Node> {
        let mut nodes = vec![self.current.clone()];
        for node in self.listed.iter().chain(&self.learned).chain(&self.local) {
            if nodes.iter().all(|known| known.url != node.url) {
                nodes.push(node.clone());
            }
        }
        nodes
    }

    /// Streams the reply to `messages`. `request` has the other fields. Dropping the future cancels the reply.
    pub async fn stream(
        &mut self,
        request: &Value,
        messages: &[Value],
        mut on_delta: impl FnMut(Delta<'_>) -> io::Result<()>,
    ) -> Result<Finished, ReplyError> {
        self.learn_nodes().await;
        let nodes = self.nodes();
        let mut partial = PartialReply::default();
        // The first error since the reply last advanced.
        let mut cause = None::<ReplyError>;
        // When a node was lost. It is set again only after the reply has advanced, which restarts the wait.
        let mut lost_at = None;
        let mut has_noted_wait = false;
        loop {
            let mut not_ready = None;
            let mut refused = None;
            for node in &nodes {
                let Some(body) = partial.request(request, messages) else {
                    return Ok(Finished { was_cut_off: true, ..Finished::default() });
                };
                let error = match self.api.send(node, &body, nodes.len() > 1).await {
                    Err(error) => error,
                    Ok(response) => {
                        if *node != self.current {
                            let old = &self.current.name;
                            let new = &node.name;
                            partial.note(&format!("{old} is unavailable; continuing on {new}."));
                            self.current = node.clone();
                        }
                        let deltas_before = partial.deltas;
                        let record = |delta: Delta<'_>| {
                            partial.push(&delta);
                            on_delta(delta)
                        };
                        let error = match response.read(record).await {
                            Ok(finished) => return finished.within(body["max_tokens"].as_u64()),
                            Err(error) => error,
                        };
                        if partial.deltas > deltas_before {
                            cause = None;
                            lost_at = Some(Instant::now());
                        }
                        error
                    }
                };
                let report = format!("{}: {error}", node.name);
                match &error {
                    ReplyError::Connection(_) => _ = lost_at.get_or_insert_with(Instant::now),
                    ReplyError::Unavailable(_) => not_ready = Some(report),
                    // A fallback node may refuse because it has a different API key or an older release, so try the
                    // next one.
                    ReplyError::Refused(_) if *node != self.current => refused = Some(report),
                    ReplyError::Certificate(_) => refused = Some(report),
                    _ => return Err(error),
                }
                cause.get_or_insert(error);
            }
            // The remaining nodes may first have to take over the lost node's layers or experts.
            let may_wait = nodes.len() > 1 && lost_at.is_some_and(|at| at.elapsed() < WAIT_MAX);
            if may_wait && let Some(why) = &not_ready {
                if !has_noted_wait {
                    has_noted_wait = true;
                    partial.note(&format!("Waiting for a node to take over. {why}"));
                }
                tokio::time::sleep(RETRY_AFTER).await;
                continue;
            }
            if nodes.len() > 1
                && lost_at.is_some()
                && let Some(why) = not_ready.or(refused)
            {
                partial.note(&format!("No other node took over. {why}"));
            }
            return Err(cause.expect("every node has failed"));
        }
    }
}

/// The part of a reply received so far.
#[derive(Default)]
struct PartialReply {
    reasoning: String,
    content: String,
    /// The number of deltas. A lower bound on the token count, because a token that ends inside a character has no
    /// delta.
    deltas: u64,
}

impl PartialReply {
    fn push(&mut self, delta: &Delta<'_>) {
        self.deltas += 1;
        match delta {
            Delta::Content(text) => self.content.push_str(text),
            Delta::Reasoning(text) => self.reasoning.push_str(text),
        }
    }

    /// Writes `text` to stderr, after a line break if part of the reply has been printed.
    fn note(&self, text: &str) {
        note(format_args!("{}({text})", if self.deltas > 0 { "\n" } else { "" }));
    }

    /// The request for the rest of the reply; `None` if it has reached its token limit.
    fn request(&self, base: &Value, messages: &[Value]) -> Option<Value> {
        let mut body = base.clone();
        let mut messages = messages.to_vec();
        if self.deltas > 0 {
            messages.push(json!({ "role": "assistant", "content": self.content, "reasoning_content": self.reasoning }));
            body[CONTINUE_FINAL_MESSAGE] = true.into();
            if let Some(limit) = base["max_tokens"].as_u64() {
                if self.deltas >= limit {
                    return None;
                }
                body["max_tokens"] = (limit - self.deltas).into();
            }
        }
        body["messages"] = messages.into();
        Some(body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rest_of_a_reply_is_requested_within_the_original_limit() {
        let (base, question) = (json!({ "max_tokens": 3 }), json!({ "role": "user", "content": "Hi" }));
        let (mut partial, messages) = (PartialReply::default(), [question.clone()]);
        assert_eq!(partial.request(&base, &messages), Some(json!({ "max_tokens": 3, "messages": messages })));
        partial.push(&Delta::Reasoning("Hm"));
        partial.push(&Delta::Content("Hel"));
        let begun = json!({ "role": "assistant", "content": "Hel", "reasoning_content": "Hm" });
        let rest = json!({ "max_tokens": 1, "continue_final_message": true, "messages": [question, begun] });
        assert_eq!(partial.request(&base, &messages), Some(rest));
        partial.push(&Delta::Content("lo"));
        assert_eq!(partial.request(&base, &messages), None);
    }
}
