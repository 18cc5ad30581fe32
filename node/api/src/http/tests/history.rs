//! Any reply can be sent back as history, however it ended.
//!
//! Scripted output is truncated at every position, parsed as a client of each API would parse it, and sent back through
//! each API. There are thousands of requests, so they go straight to the router without a socket.

mod clients;
mod odd_input;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use clients::Api;

/// Model outputs, both well-formed and malformed.
const OUTPUTS: [&str; 9] = [
    "<think>\nHm, é.\n</think>\n\nOk.\n<tool_call>\n{\"name\": \"f\", \"arguments\": {\"a\": \"\\\"\\u00e9\"}}\n</tool_call>",
    "[TOOL_CALLS][{\"name\": \"f\"}, {\"name\": \"a b.é\", \"arguments\": [1]}] so",
    "<function=f><parameter=a>3.10</parameter></function>",
    "{\"name\": \"f\", \"arguments\": \"{a\"}",
    "<tool_call>{\"name\": \"f\", \"arguments\": {a: 'b', \"c\": 1e999}}</tool_call>x",
    "<tool_call>{\"name\": \"f\", \"arguments\": {\"a\": \"\\ud83d\"}}</tool_call>",
    "<tool_call>{\"name\": \"unknown\"}</tool_call>",
    "<think></think> \n",
    "\0\r\n\u{2028}data: [DONE]\n\n",
];

fn rng() -> StdRng {
    StdRng::seed_from_u64(std::env::var("COEL_SEED").map_or(1, |seed| seed.parse().expect("COEL_SEED is a number")))
}

/// `text` in tokens of random lengths.
fn tokens(text: &str, rng: &mut StdRng) -> Vec<Event> {
    let (mut rest, mut events) = (text, Vec::new());
    while !rest.is_empty() {
        let (token, after) = rest.split_at(rest.ceil_char_boundary(rng.random_range(0..8)));
        events.push(step(0, token, None));
        rest = after;
    }
    events
}

#[tokio::test]
async fn a_reply_truncated_anywhere_is_accepted_as_history_by_every_api() {
    let (mut rng, next) = (rng(), Direct::new(Script::default()));
    let (mut calls, mut broken_calls, mut only_reasoning) = (0, 0, 0);
    let cuts = |output: &'static str| (0..=output.len()).filter_map(move |end| output.get(..end));
    for written in OUTPUTS.into_iter().flat_map(cuts) {
        let mut events = tokens(written, &mut rng);
        let fails = !events.is_empty() && rng.random_ratio(1, 4);
        events.push(match fails {
            true => Event::Failed(ServiceError::MissingExperts("a node left".into())),
            false if rng.random() => Event::Finished { reason: FinishReason::Length, usage: usage() },
            false => Event::Finished { reason: FinishReason::Stop, usage: usage() },
        });
        let first = Direct::new(Script::saying(events));
        for api in Api::ALL {
            for stream in [true, false].into_iter().filter(|stream| *stream || !fails) {
                let (status, reply) = first.post(api.path(), api.request(Vec::new(), stream)).await;
                assert_eq!(status, 200, "{written:?}: {reply}");
                let turn = if stream {
                    let mut events = sent(&reply);
                    // The connection may break after any event.
                    if rng.random_ratio(1, 4) {
                        events.truncate(rng.random_range(0..=events.len()));
                    }
                    api.accumulate(&events)
                } else {
                    api.turn(serde_json::from_str(&reply).unwrap())
                };
                let said = api.read(&turn);
                calls += said.calls.len();
                broken_calls +=
                    said.calls.iter().filter(|call| serde_json::from_str::<Value>(&call[2]).is_err()).count();
                only_reasoning += usize::from(!said.reasoning.is_empty() && said.text.is_empty());
                for target in Api::ALL {
                    let mut history = if target == api { turn.clone() } else { target.write(&said) };
                    history.extend(target.results(&said));
                    let request = target.request(history, false);
                    let (status, reply) = next.post(target.path(), &request).await;
                    let case = format!("{written:?} from {api:?} (stream: {stream}) as {request}");
                    assert_eq!(status, 200, "{case}: {reply}");
                    let messages = next.conversation().messages;
                    let turns = || messages.iter().filter(|message| message.role == "assistant");
                    let text: String = turns().map(|turn| turn.content.as_str()).collect();
                    let reasoning: String = turns().filter_map(|turn| turn.reasoning.as_deref()).collect();
                    assert_eq!((text.trim(), &reasoning), (said.text.trim(), &said.reasoning), "{case}");
                    let arrived: Vec<_> =
                        turns().flat_map(|turn| &turn.calls).map(|call| [&call.id, &call.name]).collect();
                    let expected: Vec<_> = said.calls.iter().map(|[id, name, _]| [id, name]).collect();
                    assert_eq!(arrived, expected, "{case}");
                }
            }
        }
    }
    assert!(calls > 100 && broken_calls > 20 && only_reasoning > 10, "{calls} {broken_calls} {only_reasoning}");
}

#[tokio::test]
async fn a_chat_accepts_the_extra_message_fields_of_other_clients() {
    let direct = Direct::new(Script::default());
    let turn = json!({"role": "assistant", "audio": {"id": ""}, "function_call": {"name": "", "arguments": null},
        "reasoning_content": "", "content": [{"type": "thinking", "thinking": "Hm."}, {"type": "text", "text": "Ok."}]});
    let result = json!({"role": "tool", "content": [{"type": "text", "text": "Saved."}, {"type": "image_url"}]});
    let body = merge(Api::Chat.request(vec![turn, result], false), json!({"reasoning_effort": "none"}));
    assert_eq!(direct.post(CHAT, body).await.0, 200);
    let Conversation { messages, variables, .. } = direct.conversation();
    assert_eq!((messages[1].reasoning.as_deref(), messages[1].content.as_str()), (Some("Hm."), "Ok."));
    assert!(messages[1].calls.is_empty());
    assert_eq!(messages[2].content, "Saved.\n[image omitted]");
    assert_eq!(variables["reasoning_effort"], "none");
}

#[tokio::test]
async fn a_chat_counts_the_reasoning_tokens_of_all_choices() {
    let mut events: Vec<_> = ["<think>", "Hm", "</think>", "Par", "is", ""].map(|text| step(0, text, None)).into();
    events.push(Event::Finished { reason: FinishReason::Stop, usage: usage() });
    let direct = Direct::new(Script::saying(events));
    let body = merge(Api::Chat.request(Vec::new(), false), json!({"n": 2, "stream_options": {"include_usage": true}}));
    let whole: Value = serde_json::from_str(&direct.post(CHAT, &body).await.1).unwrap();
    let streamed = chunks(&direct.post(CHAT, merge(body, json!({"stream": true}))).await.1).pop().unwrap();
    for reply in [whole, streamed] {
        assert_eq!(reply["usage"]["completion_tokens_details"], json!({"reasoning_tokens": 6}));
    }
}

#[tokio::test]
async fn every_call_of_a_long_reply_has_its_own_id() {
    let call = step(0, "<tool_call>{\"name\": \"f\"}</tool_call>", None);
    let events = [vec![call; 250], vec![Event::Finished { reason: FinishReason::Stop, usage: usage() }]].concat();
    let (_, reply) = Direct::new(Script::saying(events)).post(CHAT, Api::Chat.request(Vec::new(), false)).await;
    let said = Api::Chat.read(&Api::Chat.turn(serde_json::from_str(&reply).unwrap()));
    let ids: std::collections::BTreeSet<_> = said.calls.iter().map(|[id, ..]| id).collect();
    assert!(ids.len() == 250 && ids.iter().all(|id| id.len() == 9), "{ids:?}");
}
