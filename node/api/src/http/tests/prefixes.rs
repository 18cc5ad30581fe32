//! A conversation that only grows keeps its prefix: in every API, with every kind of template, and when it is truncated.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const RESPONSES: &str = "/v1/responses";
const MESSAGES: &str = "/v1/messages";
const OLLAMA: &str = "/api/chat";
const APIS: [&str; 4] = [CHAT, RESPONSES, MESSAGES, OLLAMA];
/// The longest text that begins a reply in any of the templates.
const GENERATION_PROMPT_BYTES: usize = 48;

/// A step of a conversation.
#[derive(Clone, Copy, PartialEq)]
enum Step {
    /// The model reasons and calls a tool, which answers.
    Call,
    /// The model reasons and answers, and the user writes again.
    Turn,
}

/// The messages of the step with this index, in the format of the API at `path`.
fn messages(path: &str, step: Step, index: usize) -> Vec<Value> {
    let thought = format!("Thought {index}.");
    let text = format!("Text {index}.{}", " word".repeat(12));
    let id = format!("call{index:05}");
    let user = json!({"role": "user", "content": text});
    let thinking = json!({"type": "thinking", "thinking": thought});
    let item = json!({"type": "reasoning", "content": [{"type": "reasoning_text", "text": thought}]});
    let field = if path == OLLAMA { "thinking" } else { "reasoning_content" };
    match (path, step) {
        (RESPONSES, Step::Call) => vec![
            item,
            json!({"type": "function_call", "call_id": id, "name": "read", "arguments": "{}"}),
            json!({"type": "function_call_output", "call_id": id, "output": text}),
        ],
        (RESPONSES, Step::Turn) => vec![item, json!({"role": "assistant", "content": "Done."}), user],
        (MESSAGES, Step::Call) => vec![
            json!({"role": "assistant", "content": [thinking, {"type": "tool_use", "id": id, "name": "read"}]}),
            json!({"role": "user", "content": [{"type": "tool_result", "tool_use_id": id, "content": text}]}),
        ],
        (MESSAGES, Step::Turn) => {
            vec![json!({"role": "assistant", "content": [thinking, {"type": "text", "text": "Done."}]}), user]
        }
        (_, Step::Call) => vec![
            json!({"role": "assistant", field: thought, "tool_calls": [{"id": id, "function": {"name": "read"}}]}),
            json!({"role": "tool", "tool_call_id": id, "content": text}),
        ],
        (_, Step::Turn) => vec![json!({"role": "assistant", field: thought, "content": "Done."}), user],
    }
}

fn request(path: &str, steps: &[Step]) -> Value {
    let steps = steps.iter().enumerate().flat_map(|(index, step)| messages(path, *step, index));
    let history: Vec<_> = [json!({"role": "user", "content": "Find the bug."})].into_iter().chain(steps).collect();
    let field = if path == RESPONSES { "input" } else { "messages" };
    json!({field: history, "tools": [{"name": "read"}, {"name": "write"}], "stream": false})
}

/// Each way in which an API restricts the calls of a reply.
fn tool_choices(path: &str) -> Vec<Value> {
    let allowed = json!({"mode": "auto", "tools": [{"type": "function", "name": "read"}]});
    match path {
        CHAT => vec![json!("none"), json!("required"), json!({"type": "allowed_tools", "allowed_tools": allowed})],
        RESPONSES => vec![json!("none"), json!({"name": "read"}), merge(allowed, json!({"type": "allowed_tools"}))],
        MESSAGES => vec![json!({"type": "none"}), json!({"type": "tool", "name": "read"})],
        _ => Vec::new(),
    }
}

/// The families' templates that can keep reasoning or never show it, and one for each switch that they lack.
/// `tests/agents/caching.py` checks the published ones.
fn templates() -> Vec<ChatTemplate> {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../model/weights/src/gguf/ollama");
    let read = |name| std::fs::read_to_string(format!("{folder}/{name}.jinja")).unwrap();
    let with_switch = |name: &str| {
        format!(
            "{{{{ tools | tojson }}}}{{% for m in messages %}}{{{{ m.role }}}}: {{% if {name} is false or 'user' not in \
             messages[loop.index:] | map(attribute='role') %}}{{{{ m.reasoning_content }}}}{{% endif %}}\
             {{{{ m.content }}}}{{{{ m.tool_calls }}}};{{% endfor %}}"
        )
    };
    let families = ["qwen3_5", "qwen3_vl", "glm", "gemma4"].map(read);
    let sources = [&families[..], &["truncate_history_thinking", "drop_thinking"].map(with_switch)].concat();
    sources.iter().map(|source| ChatTemplate::from_files(Some(source.as_bytes()), None).unwrap()).collect()
}

impl Direct {
    async fn chat_of(&self, path: &str, body: &Value) -> Conversation {
        self.reply(path, body).await;
        self.conversation()
    }
}

#[tokio::test]
async fn a_conversation_that_only_grows_keeps_its_prefix() {
    let mut random = StdRng::seed_from_u64(std::env::var("COEL_SEED").map_or(1, |seed| seed.parse().unwrap()));
    let direct = Direct::strict(Script::default());
    let templates = templates();
    for path in APIS {
        let mut steps = vec![Step::Call, Step::Call, Step::Turn];
        steps.extend((0..9).map(|_| if random.random_ratio(1, 3) { Step::Turn } else { Step::Call }));
        let choices = tool_choices(path);
        let mut earlier = vec![String::new(); templates.len()];
        for length in 0..=steps.len() {
            let choice = choices.get(length % (choices.len() + 1));
            let chat =
                direct.chat_of(path, &merge(request(path, &steps[..length]), json!({"tool_choice": choice}))).await;
            for (template, earlier) in templates.iter().zip(&mut earlier) {
                let prompt = template.render(&chat, true).unwrap();
                let kept =
                    &earlier[..earlier.floor_char_boundary(earlier.len().saturating_sub(GENERATION_PROMPT_BYTES))];
                assert!(prompt.starts_with(kept), "{path}:\n{earlier}\nbecame\n{prompt}");
                *earlier = prompt;
            }
        }
    }
}

#[tokio::test]
async fn the_request_overrides_the_nodes_default_for_earlier_reasoning() {
    let steps = [Step::Call, Step::Turn, Step::Call, Step::Turn];
    let edit =
        |keep: Value| json!({"context_management": {"edits": [{"type": "clear_thinking_20251015", "keep": keep}]}});
    let template = templates().remove(0);
    for keeps_reasoning in [true, false] {
        let direct =
            Direct::strict(Script { keeps_reasoning, template: Some(templates().remove(0)), ..Script::default() });
        let by_default = if keeps_reasoning { 4 } else { 0 };
        let mut cases = vec![
            (CHAT, json!({"thinking": {"type": "enabled", "clear_thinking": true}}), 0),
            (CHAT, json!({"thinking": {"keep": "all"}}), 4),
            (RESPONSES, json!({"reasoning": {"context": "current_turn"}}), 0),
            (RESPONSES, json!({"reasoning": {"context": "all_turns"}}), 4),
            (RESPONSES, json!({"reasoning": {"context": "auto"}}), by_default),
            (MESSAGES, edit(json!("all")), 4),
            (MESSAGES, edit(json!({"type": "thinking_turns", "value": 1})), 2),
            (OLLAMA, json!({"options": {"preserve_thinking": false}}), 0),
        ];
        for path in APIS {
            cases.push((path, json!({}), by_default));
            cases.push((path, json!({"tools": []}), 0));
            cases.push((path, json!({"chat_template_kwargs": {"preserve_thinking": false}}), 0));
            cases.push((path, json!({"tools": [], "chat_template_kwargs": {"clear_thinking": false}}), 4));
        }
        for (path, more, thoughts) in cases {
            let reply = direct.reply(path, &merge(request(path, &steps), more.clone())).await;
            let prompt = template.render(&direct.conversation(), true).unwrap();
            assert_eq!((prompt.matches("Thought").count(), reply.get("coel")), (thoughts, None), "{path} {more}");
        }
    }
}

#[tokio::test]
async fn a_template_without_a_switch_drops_reasoning_on_request_and_reports_that_it_cannot_keep_it() {
    let template = |condition: &str| {
        let source = format!(
            "{{{{ tools }}}}{{% for m in messages %}}{{{{ m.reasoning_content if {condition} }}}}{{{{ m.content }}}}\
             {{{{ m.tool_calls }}}}{{% endfor %}}"
        );
        ChatTemplate::from_files(Some(source.as_bytes()), None).unwrap()
    };
    let entry = json!(["keeping earlier reasoning (the model's template has no switch for it)"]);
    for path in APIS {
        let body = |keeps| merge(request(path, &[Step::Turn, Step::Call]), json!({"preserve_thinking": keeps}));
        for (condition, when_kept) in [("true", &Value::Null), ("false", &entry)] {
            let direct = Direct::strict(Script { template: Some(template(condition)), ..Script::default() });
            for (keeps, ignored) in [(Some(true), when_kept), (Some(false), &Value::Null), (None, &Value::Null)] {
                assert_eq!(&direct.reply(path, &body(keeps)).await["coel"]["ignored"], ignored, "{path} {keeps:?}");
                let prompt = template("true").render(&direct.conversation(), true).unwrap();
                assert_eq!(prompt.contains("Thought 0"), keeps != Some(false), "{path}: {prompt}");
                assert!(prompt.contains("Thought 1"), "{path}: {prompt}");
            }
        }
    }
}

#[tokio::test]
async fn arguments_that_a_dialect_cannot_carry_void_the_call() {
    let end = Event::Finished { reason: FinishReason::Stop, usage: usage() };
    let call = r#"<tool_call>{"name": "read", "arguments": "a.txt"}</tool_call>"#;
    let direct = Direct::new(Script::saying(vec![step(0, call, None), end]));
    for path in APIS {
        for stream in [false, true] {
            let (_, reply) = direct.post(path, merge(request(path, &[]), json!({"stream": stream}))).await;
            let expected = if [MESSAGES, OLLAMA].contains(&path) { "call was malformed" } else { "a.txt" };
            assert!(reply.contains(expected), "{reply}");
        }
    }
}

#[tokio::test]
async fn a_call_that_tool_choice_forbids_does_not_reach_the_client() {
    let call = |name| format!(r#"<tool_call>{{"name": "{name}", "arguments": {{"of": "{name}"}}}}</tool_call>"#);
    let text = ["So.", &call("write"), &call("read")].concat();
    let end = Event::Finished { reason: FinishReason::Stop, usage: usage() };
    let direct = Direct::new(Script::saying(vec![step(0, &text, None), end]));
    for path in [CHAT, RESPONSES, MESSAGES] {
        for choice in tool_choices(path) {
            let may_read = choice["type"] == "allowed_tools";
            if !may_read && !choice.to_string().contains("none") {
                continue;
            }
            for stream in [false, true] {
                let body = merge(request(path, &[]), json!({"tool_choice": choice, "stream": stream}));
                let reply = direct.post(path, body).await.1.replace('\\', "");
                let calls = ["read", "write"].map(|name| reply.contains(&format!(r#""of":"{name}""#)));
                let listed =
                    ["read", "write"].map(|name| reply.contains(&format!("a call of `{name}` (`tool_choice`")));
                assert_eq!(listed, [!may_read, true], "{reply}");
                assert!(
                    calls == [may_read, false] && reply.contains("So.") && !reply.contains("<tool_call>"),
                    "{reply}"
                );
            }
        }
    }
}

/// A script whose context holds about 20 steps, and whose template fails on more than 400 messages.
fn short_context() -> Script {
    Script { max_model_len: Some(56), messages_max: 400, ..Script::default() }
}

#[tokio::test]
async fn a_full_chat_is_truncated_in_blocks() {
    let direct = Direct::strict(short_context());
    let responses = json!({"truncation": "auto", "store": false, "max_output_tokens": 14});
    let chat = json!({"truncation": "auto", "max_tokens": 14});
    for (path, more) in [(OLLAMA, json!({"options": {"num_predict": 14}})), (RESPONSES, responses), (CHAT, chat)] {
        for step in [Step::Call, Step::Turn] {
            let mut earlier = Vec::new();
            let mut computed = 0;
            for length in 30..=130 {
                let messages =
                    direct.chat_of(path, &merge(request(path, &vec![step; length]), more.clone())).await.messages;
                assert!((12..=42).contains(&messages.len()), "{path}: {}", messages.len());
                let cached = messages.iter().zip(&earlier).take_while(|(now, before)| now == before).count();
                computed += if earlier.is_empty() { 0 } else { messages.len() - cached };
                earlier = messages;
            }
            assert!(computed <= 4 * 200, "{path}: {computed} messages were computed for 200 new ones");
        }
    }
}

#[tokio::test]
async fn a_chat_too_long_to_render_is_truncated_and_counted() {
    let direct = Direct::new(Script { max_model_len: Some(1000), messages_max: 200, ..Script::default() });
    let steps = vec![Step::Turn; 2000];
    let reply = direct.reply(OLLAMA, &request(OLLAMA, &steps)).await;
    let kept = direct.conversation().messages.len();
    assert!((60..=200).contains(&kept), "{kept}");
    assert_eq!(
        reply["coel"]["ignored"][0],
        format!("the oldest {} messages (they do not fit the context)", 4001 - kept)
    );
    assert!(direct.script.counted_max.load(Ordering::Relaxed) < 600);

    let body = merge(request(RESPONSES, &steps), json!({"truncation": "auto"}));
    assert_eq!(direct.reply("/v1/responses/input_tokens", &body).await["input_tokens"], kept);
}
