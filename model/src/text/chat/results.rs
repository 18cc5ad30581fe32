//! Matches tool results to their calls as a model expects, whatever ids and order a client sends.

use std::collections::{HashMap, VecDeque};
use std::mem::take;

use super::Message;
use crate::text::markup::kimi;

/// Puts results in the order of their calls, for formats that show no ids.
pub(super) fn sort(messages: &mut [Message]) {
    for round in rounds(messages) {
        let pairs = pairs(round);
        let mut results: Vec<_> = pairs.iter().map(|(at, call)| (*call, take(&mut round[*at]))).collect();
        results.sort_by_key(|(call, _)| *call);
        for ((at, _), (_, result)) in pairs.into_iter().zip(results) {
            round[at] = result;
        }
    }
}

/// Gives calls and results the ids `functions.NAME:N`, with `N` counted over the whole chat. The id is the only place
/// where Kimi sees the name of the called tool.
pub(super) fn number_for_kimi(messages: &mut [Message]) {
    let mut numbers = 0_usize..;
    for round in rounds(messages) {
        let pairs = pairs(round);
        for (call, number) in round[0].calls.iter_mut().zip(&mut numbers) {
            call.id = format!("{}{}:{number}", kimi::NAMESPACE, call.name);
        }
        for (at, call) in pairs {
            round[at].call_id = Some(round[0].calls[call].id.clone());
        }
    }
}

/// Splits the chat into rounds: a message with calls, and the messages up to the next one with calls.
fn rounds(messages: &mut [Message]) -> impl Iterator<Item = &mut [Message]> {
    messages.chunk_by_mut(|_, next| next.calls.is_empty())
}

/// The index of each result in a round, with the index of its call. A result without an id takes the first unanswered
/// call.
fn pairs(round: &[Message]) -> Vec<(usize, usize)> {
    let mut unanswered = HashMap::<&str, VecDeque<_>>::new();
    for (index, call) in round[0].calls.iter().enumerate() {
        unanswered.entry(&call.id).or_default().push_back(index);
    }
    let results = || round.iter().enumerate().skip(1).filter(|(_, message)| message.role == "tool");
    let mut pairs = Vec::new();
    for (at, result) in results() {
        let calls = result.call_id.as_deref().and_then(|id| unanswered.get_mut(id));
        if let Some(call) = calls.and_then(VecDeque::pop_front) {
            pairs.push((at, call));
        }
    }
    let mut rest: Vec<_> = unanswered.into_values().flatten().collect();
    rest.sort_unstable();
    let without_id = results().filter(|(_, result)| result.call_id.is_none()).map(|(at, _)| at);
    pairs.extend(without_id.zip(rest));
    pairs.sort_unstable();
    pairs
}
