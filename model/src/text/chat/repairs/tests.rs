//! Renders agent-style chats with mock templates that have each model family's restrictions.

use proptest::prelude::*;

use super::super::ChatTemplate;
use super::*;

/// A template that prints `role:content(id arguments)|` for each message, and so counts as supporting tool calls.
const PRINT: &str = "{% for m in messages %}{{ m.role[0] }}:{{ m.content }}{% for c in m.tool_calls %}\
    ({{ c.id }} {{ c.function.arguments | tojson }}){% endfor %}|{% endfor %}";

/// Conditions under which a family's template refuses the message `m`.
const LATE_SYSTEM: &str = "m.role == 'system' and not loop.first";
const ANY_SYSTEM: &str = "m.role == 'system'";
const SAME_ROLE: &str = "not loop.first and m.role == loop.previtem.role";
const SEVERAL_CALLS: &str = "m.tool_calls and m.tool_calls | length > 1";
const EMPTY: &str = "not m.content and not m.tool_calls";
const ORPHAN: &str = "m.role == 'tool' and (loop.first or loop.previtem.role == 'user')";

fn refusing(conditions: &[&str]) -> String {
    let refuse = |condition| format!("{{% if {condition} %}}{{{{ raise_exception('no') }}}}{{% endif %}}");
    format!("{{% for m in messages %}}{}{{% endfor %}}", conditions.iter().map(refuse).collect::<String>())
}

/// Mistral's restrictions: one system message, alternating turns apart from tool use, short ids and no empty turn.
fn alternating() -> String {
    let ids = "m.role == 'tool' and m.tool_call_id | length != 9 or m.tool_calls and m.tool_calls[0].id | length != 9";
    refusing(&[LATE_SYSTEM, EMPTY, ids])
        + "{% for m in messages if m.role in ['user', 'assistant'] and not m.tool_calls %}\
           {% if (m.role == 'user') != (loop.index0 % 2 == 0) %}{{ raise_exception('no') }}{% endif %}{% endfor %}"
}

fn call(id: &str, arguments: Value) -> ToolCall {
    ToolCall { id: id.into(), name: "f".into(), arguments }
}

/// A chat with one message per letter: `S` system, `U` user, `A` assistant, `E` empty assistant, `C` one call, `P`
/// parallel calls, `T` tool result. Each message's text is its letter and position.
fn chat(letters: &str) -> Conversation {
    let calling = |calls| Message { calls, ..Message::new("assistant", "") };
    let message = |(index, letter)| {
        let text = format!("{letter}{index}");
        match letter {
            'S' => Message::new("system", text),
            'U' => Message::user(text),
            'A' => Message::new("assistant", text),
            'E' => Message::new("assistant", ""),
            'C' => calling(vec![call("call00001", json!({ "x": text }))]),
            'P' => calling(vec![call("call00001", json!({ "x": text })), call("call00002", json!({}))]),
            _ => Message { call_id: Some("call00001".into()), ..Message::new("tool", text) },
        }
    };
    letters.chars().enumerate().map(message).collect::<Vec<_>>().into()
}

fn render(source: &str, chat: &Conversation) -> String {
    let template = ChatTemplate::from_files(Some(source.as_bytes()), None).unwrap();
    template.render(chat, true).unwrap_or_else(|error| panic!("{error}: {chat:?}")).replace("\n\n", "+")
}

#[track_caller]
fn check(demands: &str, letters: &str, expected: &str) {
    let rendered = render(&format!("{demands}{PRINT}"), &chat(letters));
    assert_eq!(rendered.replace(FILLER, "_").replace("call0000", ""), expected, "{letters}");
}

#[test]
fn a_template_that_takes_any_order_gets_the_chat_unchanged() {
    check("", "SSAUUSEAS", "s:S0|s:S1|a:A2|u:U3|u:U4|s:S5|a:|a:A7|s:S8|");
}

#[test]
fn late_system_messages_join_their_neighbor_and_nothing_else_changes() {
    let demands = refusing(&[LATE_SYSTEM]);
    check(&demands, "SSUU", "s:S0+S1|u:U2|u:U3|");
    check(&demands, "SUS", "s:S0|u:U1+S2|");
    check(&demands, "UASSU", "u:U0|a:A1|u:S2+S3+U4|");
    check(&demands, "UASA", "u:U0|a:A1|u:S2|a:A3|");
    check(&demands, "UCTS", r#"u:U0|a:(1 {"x": "C1"})|t:T2+S3|"#);
    check(&demands, "UCSTU", r#"u:U0|a:(1 {"x": "C1"})|t:T3|u:S2+U4|"#);
}

#[test]
fn system_messages_that_a_template_drops_are_folded() {
    let first_only =
        PRINT.replace("in messages", "in messages[:1] + messages[1:] | rejectattr('role', 'eq', 'system') | list");
    assert_eq!(render(&first_only, &chat("SSUASU")), "s:S0+S1|u:U2|a:A3|u:S4+U5|");
    let none = PRINT.replace("in messages", "in messages if m.role != 'system'");
    assert_eq!(render(&none, &chat("SUU")), "u:S0+U1|u:U2|");
    // Mistral Nemo prints the system message only if the last message is from the user.
    let last = PRINT.replace("in messages", "in messages if m.role != 'system' or messages[-1].role == 'user'");
    assert_eq!(render(&last, &chat("SU")), "s:S0|u:U1|");
    assert!(render(&last, &chat("SUCT")).starts_with("u:S0+U1|a:"));
}

#[test]
fn without_a_system_role_the_system_text_moves_into_the_first_user_message() {
    let demands = refusing(&[ANY_SYSTEM, SAME_ROLE]);
    check(&demands, "SSUUAAU", "u:S0+S1+U2+U3|a:A4+A5|u:U6|");
    check(&demands, "SAU", "u:S0|a:A1|u:U2|");
    let offered = Conversation { tools: vec![json!({"function": {"name": "clock"}})], ..chat("U") };
    let rendered = render(&format!("{demands}{PRINT}"), &offered);
    assert!(rendered.starts_with("u:You may call") && rendered.contains("clock") && rendered.ends_with("+U0|"));
}

#[test]
fn turns_are_made_to_alternate_if_the_template_requires_it() {
    check(&alternating(), "SUU", "s:S0|u:U1+U2|");
    check(&alternating(), "SAU", "s:S0|u:_|a:A1|u:U2|");
    check(&alternating(), "UEU", "u:U0|a:_|u:U2|");
    check(&alternating(), "UUCTU", r#"u:U0+U1|a:(1 {"x": "C2"})|t:T3|a:_|u:U4|"#);
    check(&alternating(), "UACTAU", r#"u:U0|a:A1(1 {"x": "C2"})|t:T3|a:A4|u:U5|"#);
}

#[test]
fn calls_and_results_take_the_form_that_the_template_needs() {
    let mut parallel = chat("UPTT");
    parallel.messages[2].call_id = Some("call00002".into());
    let rendered = render(&(refusing(&[SEVERAL_CALLS]) + PRINT), &parallel);
    assert_eq!(rendered, r#"u:U0|a:(call00001 {"x": "P1"})|t:T3|a:(call00002 {})|t:T2|"#);
    check(&refusing(&[ORPHAN]), "UT", "u:U0|u:<tool_response>\nT1\n</tool_response>|");

    let mut thoughtful = chat("UCT");
    (thoughtful.messages[1].content, thoughtful.messages[1].reasoning) = ("Let me see.".into(), Some("Hm.".into()));
    assert!(render(&(refusing(&["m.content and m.thinking"]) + PRINT), &thoughtful).contains("a:Hm.+Let me see.("));

    let mut foreign = chat("UCT");
    foreign.messages[1].calls = vec![call("toolu_01A09q90", "{\"x\": \"cut".into())];
    foreign.messages[2].call_id = Some("toolu_01A09q90".into());
    assert!(render(PRINT, &foreign).contains(r#"(toolu_01A09q90 "{\"x\": \"cut")"#));
    let id = short_id("toolu_01A09q90");
    let with_result_ids = alternating() + &PRINT.replace("{{ m.content }}", "{{ m.tool_call_id }}{{ m.content }}");
    assert_eq!(render(&with_result_ids, &foreign).matches(&id).count(), 2);
    assert_ne!(id, short_id("toolu_01A09q91"));
    let by_key = PRINT.replace("arguments | tojson", "arguments | items | list | tojson");
    assert!(render(&by_key, &foreign).contains(r#"[["arguments", "{\"x\": \"cut"]]"#));
}

#[test]
fn an_unrepairable_refusal_is_reported() {
    let source = refusing(&["m.role == 'assistant'"]) + PRINT;
    let template = ChatTemplate::from_files(Some(source.as_bytes()), None).unwrap();
    assert!(template.render(&chat("SUUAU"), true).unwrap_err().is_callers_fault());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_order_renders_with_all_its_text_and_keeps_its_prefix(
        earlier in "S{0,2}U([SUAE]|CT|PTT){0,6}[US]", later in "A[SUA]{0,3}U", family in 0..3usize,
    ) {
        let demands = [refusing(&[LATE_SYSTEM]), refusing(&[ANY_SYSTEM, SAME_ROLE]), alternating()];
        let source = demands[family].clone() + PRINT;
        let letters = format!("{earlier}{later}");
        let rendered = render(&source, &chat(&letters));
        for (index, letter) in letters.chars().enumerate().filter(|(_, letter)| *letter != 'E') {
            let text = format!("{letter}{index}");
            prop_assert!(rendered.contains(&text), "{text} is not in {rendered}");
        }
        // A repair needed only by later turns may also change earlier ones. That must not happen in agent chats, whose
        // earlier assistant turns are all tool calls.
        if !earlier.contains(['A', 'E']) {
            let before = render(&source, &chat(&earlier));
            prop_assert!(rendered.starts_with(&before), "{before} is no prefix of {rendered}");
        }
    }
}
