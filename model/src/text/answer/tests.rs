//! Parses replies in every family's format, split into pieces at every position.

use serde_json::json;

use super::*;

/// Parses a reply, and merges adjacent parts of the same kind.
fn parts(pieces: &[&str], tools: &[&str]) -> Vec<Part> {
    told(&mut parser(tools), pieces)
}

fn parser(tools: &[&str]) -> AnswerParser {
    let properties = json!({"city": {"type": "string"}, "days": {"type": "integer"}});
    let tool = |name| json!({"function": {"name": name, "parameters": {"type": "object", "properties": properties}}});
    AnswerParser::new(tools.iter().map(tool).collect())
}

fn told(parser: &mut AnswerParser, pieces: &[&str]) -> Vec<Part> {
    let mut all: Vec<Part> = Vec::new();
    let told: Vec<_> = pieces.iter().flat_map(|piece| parser.push(piece)).collect();
    for part in told.into_iter().chain(parser.finish()) {
        match (all.last_mut(), part) {
            (Some(Part::Text(text)), Part::Text(more))
            | (Some(Part::Thought(text)), Part::Thought(more))
            | (Some(Part::Arguments(text)), Part::Arguments(more)) => text.push_str(&more),
            (_, part) => all.push(part),
        }
    }
    all
}

/// Checks the parts of a reply when it arrives whole, as single characters, and split in two at every position.
#[track_caller]
fn check(answer: &str, expected: &[Part]) {
    let tools = ["weather", "now"];
    assert_eq!(parts(&[answer], &tools), expected, "{answer}");
    let single: Vec<_> = answer.split("").collect();
    assert_eq!(parts(&single, &tools), expected, "{answer}");
    for cut in (0..answer.len()).filter(|cut| answer.is_char_boundary(*cut)) {
        assert_eq!(parts(&[&answer[..cut], &answer[cut..]], &tools), expected, "{answer} cut at {cut}");
    }
}

fn text(text: &str) -> Part {
    Part::Text(text.into())
}

fn thought(text: &str) -> Part {
    Part::Thought(text.into())
}

fn weather(city: &str) -> Part {
    Part::Call { name: "weather".into(), arguments: json!({ "city": city }) }
}

#[test]
fn plain_text_passes_through() {
    check("", &[]);
    check("  \n", &[text("  \n")]);
    check(
        "Paris.\n\n1 < 2 [TOOLS] <tool <think>no</think> é ",
        &[text("Paris.\n\n1 < 2 [TOOLS] <tool <think>no</think> é ")],
    );
}

#[test]
fn leading_reasoning_is_separated() {
    check("<think>\nHm, é.\n</think>\n\nYes.", &[thought("Hm, é."), text("Yes.")]);
    check("\n<think></think>Yes.", &[text("Yes.")]);
    check("<think>\nHm", &[thought("Hm")]);
    check("<thin", &[text("<thin")]);
    check(
        "<think>Sun?</think>\n<tool_call>{\"name\": \"now\"}</tool_call>",
        &[thought("Sun?"), Part::Call { name: "now".into(), arguments: json!({}) }],
    );
}

#[test]
fn a_call_in_the_reasoning_counts_only_at_the_end_of_the_reply() {
    let json = r#"{"name": "weather", "arguments": {"city": "Oslo"}}"#;
    let tags = "<function=weather>\n<parameter=city>\nOslo\n</parameter>\n</function>";
    for call in [
        format!("<tool_call>\n{json}\n</tool_call>"),
        format!("<tool_call>{json}"),
        format!("[TOOL_CALLS][{json}]"),
        format!("<|tool_call|>[{json}]"),
        format!("<tool_call>\n{tags}\n</tool_call>"),
        tags.to_owned(),
        "<tool_call>weather<arg_key>city</arg_key><arg_value>Oslo</arg_value></tool_call>".to_owned(),
    ] {
        for end in ["", "\n", "\n</think>\n\n"] {
            check(&format!("<think>So.\n\n{call}{end}"), &[thought("So."), weather("Oslo")]);
        }
        check(&format!("<think>{call}"), &[weather("Oslo")]);
        check(&format!("<think>Use <tool_call> so.\n{call}"), &[thought("Use <tool_call> so."), weather("Oslo")]);
        check(&format!("<think>{call} No."), &[thought(&format!("{call} No."))]);
        check(&format!("<think>{call}</think>No."), &[thought(&call), text("No.")]);
        let cut = &call[..call.find("Oslo").unwrap()];
        check(&format!("<think>{cut}"), &[thought(cut)]);
        assert_eq!(parts(&["<think>", &call], &[]), [thought(&call)]);
    }
    let call = format!("<tool_call>{json}</tool_call>");
    check(&format!("<think>{call}\n{call}"), &[weather("Oslo"), weather("Oslo")]);
    check(&format!("<think>{call} Or:\n{call}"), &[thought(&format!("{call} Or:")), weather("Oslo")]);
    let mention = "Use <tool_call> tags.\nSo";
    assert_eq!(
        parser(&["now"]).push(&format!("<think>{mention}")),
        [thought(mention)],
        "a mention of the tag is streamed at once"
    );
}

#[test]
fn calls_are_read_in_every_familys_form() {
    let one = r#"{"name": "weather", "arguments": {"city": "Paris"}}"#;
    let two = r#"{"name": "weather", "parameters": "{\"city\": \"Rome\"}"}"#;
    check(&format!("<tool_call>\n{one}\n</tool_call>"), &[weather("Paris")]);
    check(
        &format!("Let me see.\n<tool_call>\n{one}\n</tool_call>\n<tool_call>{two}</tool_call>\n"),
        &[text("Let me see."), weather("Paris"), weather("Rome")],
    );
    check(&format!("<tool_call>\n{one}\n{two}\n</tool_call>"), &[weather("Paris"), weather("Rome")]);
    let marker = r#"<tool_call>{"name": "weather", "arguments": {"city": "</tool_call>"}}</tool_call>"#;
    check(marker, &[weather("</tool_call>")]);
    check(&format!("[TOOL_CALLS] [{one}, {two}]"), &[weather("Paris"), weather("Rome")]);
    check(&format!("[TOOL_CALLS]{one} so"), &[weather("Paris"), text(" so")]);
    let tags =
        "<function=weather>\n<parameter=city>\n75001\n</parameter>\n<parameter=days>\n2\n</parameter>\n</function>";
    let tagged = Part::Call { name: "weather".into(), arguments: json!({"city": "75001", "days": 2}) };
    check(&format!("<tool_call>\n{tags}\n</tool_call>"), std::slice::from_ref(&tagged));
    // Qwen's coder models often omit the opening marker.
    check(&format!("I look.\n{tags}\n</tool_call>"), &[text("I look."), tagged.clone()]);
    check(&format!("{tags}\n{tags}\nSo."), &[tagged.clone(), tagged, text("\nSo.")]);
    let code = "<function=weather><parameter=city>a</parameter> b</function></tool_call></parameter></function>";
    for call in [code.to_owned(), format!("<tool_call>{code}</tool_call>")] {
        check(&call, &[weather("a</parameter> b</function></tool_call>")]);
    }
    check(one, &[weather("Paris")]);
    check(&format!("\n{two}"), &[weather("Rome")]);
}

#[test]
fn granite_lists_are_read_without_a_closing_tag() {
    let list =
        r#"[{"arguments": {"city": "Boston"}, "name": "weather"}, {"name": "weather", "arguments": {"city": "Rome"}}]"#;
    let calls = [weather("Boston"), weather("Rome")];
    for (open, close) in [("<tool_call>", ""), ("<|tool_call|>", "\n"), ("<tool_call>\n", "\n</tool_call>"), ("", "")] {
        check(&format!("{open}{list}{close}"), &calls);
        let streamed = [("weather", r#"{"city":"Boston"}"#), ("weather", r#"{"city":"Rome"}"#)];
        let streamed = streamed.map(|(name, json)| [Part::Begun(name.into()), Part::Arguments(json.into())]);
        check_early(&format!("{open}{list}{close}"), streamed.as_flattened());
    }
    check(&format!("<tool_call>{list} Done."), &[&calls[..], &[text(" Done.")]].concat());
    for answer in ["[1, 2]", "[link](url)", r#"[{"name": "Ann"}]"#] {
        check(answer, &[text(answer)]);
    }
}

#[test]
fn a_complete_call_needs_no_closing_marker() {
    check(r#"<tool_call>{"name": "weather", "arguments": {"city": "Paris"}}"#, &[weather("Paris")]);
    let cut = r#"<tool_call>{"name": "weather", "arguments": {"ci"#;
    check(cut, &[text(cut)]);
}

#[test]
fn invalid_calls_stay_text() {
    for answer in [
        "Use it so:\n <tool_call>\nnot JSON\n</tool_call> and so on",
        r#"<tool_call>{"name": <function-name>, "arguments": <object>}</tool_call>"#,
        "Like so:\n{\"name\": \"now\", \"arguments\": {}}\nnow, or\nweather <b>, or the weather<arg_key>.\nnow",
        r#"{"name": "weather", "degrees": 5}"#,
        "<tool_call></tool_call>",
        "Write <function=now> or <function=unknown></function>",
        "<function=now> then <parameter=a>",
        r#"[TOOL_CALLS] none, as {"name": "x"}"#,
        r#"{"name": "Ann", "age": 5}"#,
        r#"{"name": "Ann", "parameters": {}, "age": 5}"#,
        r#"{"name":"nightly","id":"job-7","parameters":{"retries":3}}"#,
        r#"{"name": "add", "type": "function", "parameters": {"type": "object"}}"#,
        r#"{"name": "now"} is an example"#,
        "Use <function=NAME><parameter=KEY> tags.",
        r#"{ "names": []}"#,
        "{",
    ] {
        check(answer, &[text(answer)]);
        check_early(answer, &[text(answer)]);
    }
}

#[test]
fn a_glm_call_without_its_opening_marker_needs_its_whole_name_and_its_closing_marker() {
    let open = "weather<arg_key>city</arg_key><arg_value>";
    let unclosed = format!("{open}Oslo</arg_value>");
    let example = format!("Like so:\n```\n{unclosed}\n```\nThat is all.");
    let longer_names = ["fs.", "fs-", "fs/", "fs:", "fs_"].map(|prefix| format!("{prefix}{unclosed}</tool_call>"));
    let others = [format!("{example} End with </tool_call>"), format!("{open}now</tool_call>"), unclosed.clone()];
    for answer in longer_names.iter().chain(&others).chain([&example]) {
        check(answer, &[text(answer)]);
        check_early(answer, &[text(answer)]);
        let mut parser = parser(&["weather", "now"]);
        let parts = [parser.push(answer), parser.finish_uncut()].concat();
        assert!(parts.iter().all(|part| matches!(part, Part::Text(_))), "{answer} gave {parts:?}");
    }
    let released = parser(&["weather"]).push(&example);
    assert!(matches!(released.last(), Some(Part::Text(last)) if last.ends_with("all.")), "{released:?}");

    let call = format!("<tool_call>{open}Rome</arg_value></tool_call>");
    for mention in [example.as_str(), open] {
        check(&format!("{mention}\n{call}"), &[text(mention), weather("Rome")]);
    }
    check(&format!("So:\n{unclosed}</tool_call>"), &[text("So:"), weather("Oslo")]);
    for sentence in ["Let me check.", "Let me check:"] {
        check(&format!("{sentence}{unclosed}</tool_call>"), &[text(sentence), weather("Oslo")]);
        let namespaced = format!("{sentence}fs.{unclosed}</tool_call>");
        check(&namespaced, &[text(&namespaced)]);
    }
    let document = format!("Write {call} there.");
    check(&format!("{open}{document}</arg_value></tool_call>"), &[weather(&document)]);
}

/// Like `check`, with streamed calls.
#[track_caller]
fn check_early(answer: &str, expected: &[Part]) {
    for cut in (0..=answer.len()).filter(|cut| answer.is_char_boundary(*cut)) {
        let mut parser = parser(&["weather", "now"]);
        parser.tell_early();
        assert_eq!(told(&mut parser, &[&answer[..cut], &answer[cut..]]), expected, "{answer} cut at {cut}");
    }
}

#[test]
fn calls_can_be_streamed() {
    let (begun, arguments) = (|name: &str| Part::Begun(name.into()), |text: &str| Part::Arguments(text.into()));
    let one = r#"{"name": "weather", "arguments": {"city": "} \" é</tool_call>", "days": [1, {"a": 2}]}}"#;
    let weather = [begun("weather"), arguments(r#"{"city":"} \" é</tool_call>","days":[1,{"a":2}]}"#)];
    let two = r#"{"name": "now", "parameters": {}, "id": 3}"#;
    let now = [begun("now"), arguments("{}")];
    let both = [&[text("See.")][..], &weather, &now, &[text("\nSo.")]].concat();
    check_early(&format!("See.\n<tool_call>\n{one}\n{two}\n</tool_call>\nSo."), &both);
    check_early(&format!("<tool_call>{one}</tool_call>\n<tool_call>{two}"), &[&weather[..], &now].concat());
    let unclosed = [begun("now"), arguments(r#"{"a":1}"#), text(" So.")];
    check_early(r#"<tool_call>{"name": "now", "arguments": {"a": 1</tool_call> So."#, &unclosed);
    check_early(r#"<tool_call>{"arguments": {}, "name": "now"}</tool_call>"#, &now);
    check_early(r#"[TOOL_CALLS] [{"name": "now", "arguments": {}}]"#, &now);

    let mut parser = parser(&["weather"]);
    parser.tell_early();
    let piece = r#"<tool_call>{"name": "weather", "arguments": {"ci"#;
    assert_eq!(parser.push(piece), [begun("weather"), arguments(r#"{"ci"#)]);
    assert_eq!(parser.push(r#"ty": "P"#), [arguments(r#"ty":"P"#)]);
    assert_eq!(parser.finish(), [], "streamed output is not retracted");
}

/// The arguments of the only call in a reply that was not cut off, which must be the same whole and streamed.
#[track_caller]
fn uncut_arguments(answer: &str) -> Value {
    let mut whole = parser(&["weather"]);
    let parts = [whole.push(answer), whole.finish_as(Ending::Natural)].concat();
    let [Part::Call { arguments, .. }] = &parts[..] else { panic!("{answer} gave {parts:?}") };
    let mut streaming = parser(&["weather"]);
    streaming.tell_early();
    let mut parts: Vec<_> = answer.split("").flat_map(|piece| streaming.push(piece)).collect();
    parts.extend(streaming.finish_as(Ending::Natural));
    let json: String =
        parts.iter().map(|part| if let Part::Arguments(json) = part { json.as_str() } else { "" }).collect();
    assert_eq!(serde_json::from_str::<Value>(&json).ok().as_ref(), Some(arguments), "{answer} gave {json}");
    arguments.clone()
}

#[test]
fn malformed_json_is_repaired_if_it_has_one_reading_and_voided_otherwise() {
    let error = json!({"error": MALFORMED_CALL});
    let voided = json!({"city": error});
    for (written, expected) in [
        (r#"{"city": "a", "days": [1, 2,],}}"#, json!({"city": "a", "days": [1, 2]})),
        (r#"{city: "\u00e9\ud83d\ude00"}}}"#, json!({"city": "é😀"})),
        ("{\"city\": \"\\d+\n\\\n\"}}", json!({"city": "\\d+\n\\\n"})),
        (r"{'city': 'it\'s\n'}}", json!({"city": "it's\n"})),
        (r#"{"city": "C:\data\new"}}"#, voided.clone()),
        (r#"{"city": "C:\new\data"}}"#, voided.clone()),
        (r#"{"city": "print('it\'s')"}}"#, voided.clone()),
        (r#"{"city": "C:\new", "days": "C:\data"}}"#, json!({"city": error, "days": error})),
        (r#"{"city": "a"}, "other": 2}}"#, voided.clone()),
        (r#"{"city": "a"}, "days": 2}"#, voided.clone()),
        (r#"{"days": [1, {"a": true"#, json!({"days": [1, {"a": true}]})),
        (r#"{"city": "say "hi" now"}}"#, voided.clone()),
        (r#"{"city": "print("}")"}}"#, voided.clone()),
        (r#"{"city": "a"}, "days": 2}}"#, voided.clone()),
        (r#"{"city": "\ud83d"}}"#, voided.clone()),
        (r#"{"city": "no end}}"#, voided.clone()),
        (r#"{"city": 1 < 2}}"#, voided.clone()),
        (r#"{"city": "a","#, voided.clone()),
        (r#"{5 6}}"#, voided.clone()),
        (r#"[1}"#, voided),
        (r#"{"city": "a", "days": [{"b": 1e999}]}}"#, json!({"city": error, "days": error})),
    ] {
        let answer = format!(r#"<tool_call>{{"name": "weather", "arguments": {written}</tool_call>"#);
        assert_eq!(uncut_arguments(&answer), expected, "{answer}");
    }
}

/// The calls of a reply that was not cut off, and has no text. They must be the same however it is divided or streamed.
#[track_caller]
fn uncut_calls(properties: &Value, answer: &str) -> Value {
    let read = |pieces: Vec<&str>, is_streamed: bool| {
        let tool = json!({"function": {"name": "f", "parameters": {"properties": properties}}});
        let mut parser = AnswerParser::new(vec![tool]);
        if is_streamed {
            parser.tell_early();
        }
        let mut parts: Vec<_> = pieces.into_iter().flat_map(|piece| parser.push(piece)).collect();
        parts.extend(parser.finish_as(Ending::Natural));
        let mut calls = Vec::<(String, String)>::new();
        for part in parts {
            match part {
                Part::Call { name, arguments } => calls.push((name, arguments.to_string())),
                Part::Begun(name) => calls.push((name, String::new())),
                Part::Arguments(json) => calls.last_mut().unwrap().1.push_str(&json),
                other => panic!("{answer} gave {other:?}"),
            }
        }
        calls.iter().map(|(name, json)| json!([name, serde_json::from_str::<Value>(json).unwrap()])).collect::<Value>()
    };
    let whole = read(vec![answer], false);
    assert_eq!(read(answer.split("").collect(), true), whole, "{answer}");
    whole
}

/// The texts before, between and after the JSON calls of a reply, in each format that has a marker.
const JSON_FORMATS: [[&str; 3]; 5] = [
    ["<tool_call>\n", "\n</tool_call>\n<tool_call>\n", "\n</tool_call>"],
    ["<tool_call>", "\n", "</tool_call>"],
    ["<tool_call>[", ", ", "]"],
    ["[TOOL_CALLS][", ", ", "]"],
    ["<|tool_call|>[", ",", "]"],
];

#[test]
fn no_field_that_may_be_an_argument_is_lost() {
    let string = json!({"type": "string"});
    let properties = json!({"id": string, "type": string, "input": string, "a": {}});
    let voided = json!({"id": {"error": MALFORMED_CALL}});
    for (call, expected) in [
        (r#"{"name":"f","arguments":{"id":"7"},"id":"abc"}"#, json!({"id": "7"})),
        (r#"{"name":"f","arguments":{"a":1},"id":"abc","type":"function"}"#, json!({"a": 1})),
        (r#"{"id":"abc","arguments":{"id":"7",},"name":"f"}"#, json!({"id": "7"})),
        (r#"{"type":"function","function":{"name":"f","arguments":{"a":1}}}"#, json!({"a": 1})),
        (r#"{"name":"f","arguments":{},"type":"bug"}"#, voided.clone()),
        (r#"{"name":"f","arguments":{},"id":"7"}}"#, voided.clone()),
        (r#"{"name":"f","arguments":{},"args":{"a":1}}"#, voided.clone()),
        (r#"{"a":1,"arguments":{},"name":"f"}"#, voided.clone()),
        (r#"{"name":"f","a":1,"type":"bug"}"#, json!({"a": 1, "type": "bug"})),
        (r#"{"name":"f","args":{"a":1}}"#, json!({"a": 1})),
        (r#"{"type":"tool_use","id":"abc","name":"f","input":{"a":1}}"#, json!({"a": 1})),
        (r#"{"name":"f","input":"text"}"#, json!({"input": "text"})),
        (r#"{"name":"f","id":"7"}"#, voided.clone()),
        (r#"{"name":"f","values":{"a":1}}"#, voided.clone()),
        (r#"{"arguments":{"a":"\d"},"name":"f"}"#, json!({"a": "\\d"})),
        (r#"{"arguments":{"a":"C:\data\new"},"name":"f"}"#, voided.clone()),
        (r#"{"arguments":{"a":1}}"#, json!({"a": 1})),
    ] {
        for [open, _, close] in JSON_FORMATS {
            let answer = format!("{open}{call}{close}");
            assert_eq!(uncut_calls(&properties, &answer), json!([["f", expected]]), "{answer}");
        }
    }
    assert_eq!(uncut_calls(&properties, r#"{"name": "f", "a": 1}"#), json!([["f", {"a": 1}]]));
    let nameless = r#"<tool_call>{"arguments": {"b": 1}}</tool_call>"#;
    assert_eq!(uncut_calls(&properties, nameless), json!([[UNNAMED_TOOL, {"b": 1}]]));
}

#[test]
fn no_name_is_inferred_if_another_field_may_name_the_tool() {
    let properties = json!({"a": {}});
    for field in [r#""function":"g""#, r#""tool":"g""#, r#""id":"g""#, r#""name":["g"]"#, r#""name":"","tool":"g""#] {
        for call in [format!(r#"{{{field},"arguments":{{"a":1}}}}"#), format!(r#"{{"arguments":{{"a":1}},{field}}}"#)] {
            for [open, _, close] in JSON_FORMATS {
                let answer = format!("{open}{call}{close}");
                assert_eq!(uncut_calls(&properties, &answer), json!([[UNNAMED_TOOL, {"a": 1}]]), "{answer}");
            }
        }
    }
}

#[test]
fn a_voided_call_spares_the_calls_after_it_and_runs_none_that_it_quotes() {
    let properties = json!({"a": {}});
    let sound = r#"{"name": "f", "arguments": {"a": "}"}, "id": "abc"}"#;
    let quoted = r#"{"name": "f", "arguments": {"a": "quoted"}}"#;
    let expected = json!([["f", {"a": "}"}], ["f", {"a": {"error": MALFORMED_CALL}}], ["f", {"a": "}"}]]);
    for [open, between, close] in JSON_FORMATS.into_iter().chain([["[", ", ", "]"]]) {
        let quoting = format!("\"{open}{quoted}{between}{quoted}{close}\"");
        for value in [r#""say "hi" now""#, r#""print("}")""#, r#""no end"#, "1 2", r#""C:\data\new""#, &quoting] {
            let name_first = format!(r#"{{"name": "f", "arguments": {{"a": {value}}}}}"#);
            let name_last = format!(r#"{{"arguments": {{"a": {value}}}, "name": "f"}}"#);
            for malformed in [name_first].into_iter().chain((open != "[").then_some(name_last)) {
                let answer = format!("{open}{sound}{between}{malformed}{between}{sound}{close}");
                assert_eq!(uncut_calls(&properties, &answer), expected, "{answer}");
            }
        }
    }
}

#[test]
fn a_call_in_any_form_is_read_after_a_voided_one() {
    let properties = json!({"a": {}});
    let broken = r#"{"name": "f", "arguments": {"a": my notes, "b": [{"name": "f"}]}}"#;
    let voided = json!(["f", {"a": {"error": MALFORMED_CALL}}]);
    for (later, arguments) in [
        (r#"{"name": "f"}"#, json!({})),
        (r#"{"name": "f", "args": {"a": 1}}"#, json!({"a": 1})),
        (r#"{"name": "f", "arguments": "{\"a\": 1}"}"#, json!({"a": 1})),
        (r#"{"type": "function", "function": {"name": "f", "arguments": {"a": 1}}}"#, json!({"a": 1})),
    ] {
        for [open, between, close] in JSON_FORMATS {
            let answer = format!("{open}{broken}{between}{later}{close}");
            assert_eq!(uncut_calls(&properties, &answer), json!([voided, ["f", arguments]]), "{answer}");
        }
    }
}

#[test]
fn prose_with_quotes_does_not_hide_the_call_after_a_voided_one() {
    let calls = r#"[{"name": "now", "arguments": {"a": 1 2}}, {"name": "weather", "arguments": {"city": "Oslo"}}]"#;
    let mut parser = parser(&["weather", "now"]);
    let parts = [parser.push(&format!("[TOOL_CALLS]{calls} See \"Oslo\" {{here}}.")), parser.finish_uncut()].concat();
    assert_eq!(parts[1..], [weather("Oslo"), text(" See \"Oslo\" {here}.")]);
}

#[test]
fn a_held_object_is_read_only_once() {
    let mut held = growing::Held::default();
    assert_eq!(held.read(r#"{"a": "b"#), None);
    assert_eq!(held.read(r#"________c"} d"#), Some(" d"));
    assert_eq!(held.read("___________ de"), Some(" de"));
    assert_eq!(held.json, r#"{"a":"bc"}"#);
}

#[test]
fn a_long_call_that_is_held_back_arrives_whole() {
    let long = "line é\n".repeat(100);
    for call in [json!({"arguments": {"a": long}, "name": "f"}), json!({"name": "f", "a": long})] {
        for answer in [format!("<tool_call>{call}</tool_call>"), call.to_string()] {
            assert_eq!(uncut_calls(&json!({"a": {}}), &answer), json!([["f", {"a": long}]]));
        }
    }
}

#[test]
fn a_call_that_stops_anywhere_in_its_arguments_ends_as_json() {
    let start = r#"<tool_call>{"name": "weather", "arguments": {"#;
    let rest = r#""ci\u0074y": "a\n\ud83d\ude00", "days": [1.5, {"b": null}, []]"#;
    for end in 0..=rest.len() {
        let arguments = uncut_arguments(&format!("{start}{}", &rest[..end]));
        assert!(arguments.as_object().unwrap().values().all(|value| value["error"] == MALFORMED_CALL), "{arguments}");
    }
}

#[test]
fn an_unknown_tool_needs_no_marker_if_the_call_is_unmistakable() {
    let call = [Part::Call { name: "read".into(), arguments: json!({"a": 1}) }];
    check(r#"{"name": "read", "parameters": {"a": 1}}"#, &call);
    check("<function=read>\n<parameter=a>\n1\n</parameter>\n</function>", &call);
}

#[test]
fn a_tag_of_an_argument_that_comes_later_is_part_of_the_value() {
    for city in ["See:\n<parameter=days>\nN", "See:\n<parameter=days>\nN\n</parameter>\nand so on"] {
        let days = "<parameter=days>\n2\n</parameter>\n</function>";
        let answer = format!("<function=weather>\n<parameter=city>\n{city}\n</parameter>\n{days}");
        assert_eq!(uncut_arguments(&answer), json!({"city": city, "days": 2}));
    }
}

#[test]
fn without_tools_there_are_no_calls() {
    let call = r#"<tool_call>{"name": "weather"}</tool_call>"#;
    assert_eq!(parts(&[call], &[]), [text(call)]);
}

/// The arguments of the only call in `answer`, which must be the same whole, streamed, and character by character.
#[track_caller]
fn arguments(parameters: &Value, answer: &str) -> String {
    let tools = vec![json!({"function": {"name": "f", "parameters": parameters}})];
    let read = |pieces: &[&str], is_early: bool| {
        let mut parser = AnswerParser::new(tools.clone()).with_exact_arguments();
        if is_early {
            parser.tell_early();
        }
        match &told(&mut parser, pieces)[..] {
            [Part::Call { arguments, .. }] => arguments.to_string(),
            [Part::Begun(_), Part::Arguments(arguments)] => arguments.clone(),
            other => panic!("{answer} gave {other:?}"),
        }
    };
    let (whole, single) = (read(&[answer], false), answer.split("").collect::<Vec<_>>());
    assert_eq!([read(&single, false), read(&single, true), read(&[answer], true)], [&*whole; 3], "{answer}");
    whole
}

#[track_caller]
fn check_tag(parameters: &Value, text: &str, expected: &str) {
    let answer = format!("<tool_call>\n<function=f>\n<parameter=v>\n{text}\n</parameter>\n</function>\n</tool_call>");
    assert_eq!(arguments(parameters, &answer), format!("{{\"v\":{expected}}}"), "{parameters}");
}

fn with_property(schema: Value) -> Value {
    json!({"properties": {"v": schema}, "$defs": {"a/b": {"type": "string"}, "loop": {"$ref": "#/$defs/loop"}}})
}

#[test]
fn a_tagged_string_keeps_its_type_with_any_schema_spelling() {
    let (string, none) = (json!({"type": "string"}), json!({"type": "null"}));
    let optional = [
        json!({"anyOf": [string, none]}),
        json!({"oneOf": [none, {"$ref": "#/$defs/a~1b"}]}),
        json!({"type": ["string", "null"]}),
        json!({"type": "STRING", "nullable": true}),
        json!({"anyOf": [{"anyOf": [{"not": {}}, string]}, none]}),
    ];
    let required = [
        with_property(json!({"allOf": [{"$ref": "#/$defs/a~1b"}, {"$ref": "#/$defs/loop"}]})),
        json!({"additionalProperties": string}),
        json!({"patternProperties": {"^v": string}, "additionalProperties": {"type": "number"}}),
        json!({"$ref": "#/definitions/args", "definitions": {"args": {"properties": {"v": string}}}}),
        json!({"anyOf": [{"properties": {"other": none}}, {"properties": {"v": string}}]}),
    ];
    let optional = optional.map(with_property);
    for parameters in optional.iter().chain(&required) {
        for text in
            ["3.10", "007", "5", "true", "True", r#"{"k": 1}"#, "[1]", r#""quoted""#, "", "\n  a\tb \n", " null"]
        {
            check_tag(parameters, text, &Value::from(text).to_string());
        }
    }
    for text in ["null", "None"] {
        optional.iter().for_each(|parameters| check_tag(parameters, text, "null"));
        required.iter().for_each(|parameters| check_tag(parameters, text, &format!("\"{text}\"")));
    }
}

#[test]
fn other_tagged_values_get_their_type_and_keep_their_digits() {
    let optional = |kind: &str| json!({"anyOf": [{"type": kind}, {"type": "null"}]});
    for (schema, text, expected) in [
        (optional("boolean"), "True", "true"),
        (optional("boolean"), "FALSE", "false"),
        (optional("integer"), "None", "null"),
        (optional("integer"), "007", "7"),
        (optional("integer"), "123456789012345678901234567890", "123456789012345678901234567890"),
        (optional("integer"), "1 2", r#""1 2""#),
        (optional("number"), "0.10000000000000000001", "0.10000000000000000001"),
        (
            optional("object"),
            r#"{'z': True, 'a': [None, "it's", 'a "b" \'c\'']}"#,
            r#"{"z":true,"a":[null,"it's","a \"b\" 'c'"]}"#,
        ),
        (json!({"enum": ["1", "None", 2, null]}), "1", r#""1""#),
        (json!({"enum": ["1", "None", 2, null]}), "None", r#""None""#),
        (json!({"enum": ["1", "None", 2, null]}), "2", "2"),
        (json!({"enum": ["1.0", "2.0"]}), "3.0", r#""3.0""#),
        (json!({"const": "true"}), "true", r#""true""#),
        (json!({"type": ["string", "number"]}), "3.10", r#""3.10""#),
        (json!({"type": ["string", "number"]}), "3.5", "3.5"),
        (json!({"type": ["string", "array"]}), "[1, 2]", "[1,2]"),
        (json!({}), "[1.50]", "[1.50]"),
        (json!({}), "1], [2", r#""1], [2""#),
        (json!({}), "None of it", r#""None of it""#),
    ] {
        check_tag(&with_property(schema), text, expected);
    }
}

#[test]
fn json_calls_keep_digits_and_order_in_every_format() {
    let written = "{\"z\": 18446744073709551616, \"a\": [1.10, 1e2, True, None], \"s\": \"3.10 True\n\"}";
    let expected = r#"{"z":18446744073709551616,"a":[1.10,1e2,true,null],"s":"3.10 True\n"}"#;
    for given in [written.to_owned(), Value::from(written).to_string()] {
        let call = format!(r#"{{"name": "f", "arguments": {given}}}"#);
        let formats = [("<tool_call>\n", "\n</tool_call>"), ("[TOOL_CALLS] [", "]"), ("<|tool_call|>[", "]"), ("", "")];
        for (open, close) in formats {
            assert_eq!(arguments(&json!({}), &format!("{open}{call}{close}")), expected);
        }
    }
}

#[test]
fn earlier_arguments_keep_the_digits_of_long_integers() {
    let given = r#"{"z": -18446744073709551616, "s": "\\\" 99999999999999999999", "n": [18446744073709551615, 1e30]}"#;
    let expected = r#"{"z":"-18446744073709551616","s":"\\\" 99999999999999999999","n":[18446744073709551615,1e+30]}"#;
    assert_eq!(parse_arguments(given).unwrap().to_string(), expected);
    assert!(parse_arguments("{\"a\": 1").is_err());
}

#[test]
fn a_strict_call_is_voided_if_it_violates_its_schema() {
    let properties = json!({"id": {"type": "string", "pattern": "^[A-Z]+$"}, "size": {"multipleOf": 0.1}});
    let schema = json!({"properties": properties, "required": ["id"], "additionalProperties": false});
    for (arguments, is_valid) in
        [(r#"{"size":0.3,"id":"AB"}"#, true), (r#"{"id":"ab"}"#, false), (r#"{"id":"AB","x":1}"#, false), ("{}", false)]
    {
        for (reply, is_streamed) in [
            (format!(r#"{{"arguments":{arguments},"name":"f"}}"#), false),
            (format!(r#"<tool_call>{{"name":"f","arguments":{arguments}}}</tool_call>"#), true),
        ] {
            let function = json!({"name": "f", "parameters": schema, "strict": true});
            let mut parser = AnswerParser::new(vec![json!({ "function": function })]);
            if is_streamed {
                parser.tell_early();
            }
            let delivered: Value = match &told(&mut parser, &[reply.as_str()])[..] {
                [Part::Call { arguments, .. }] => arguments.clone(),
                [Part::Begun(_), Part::Arguments(json)] => serde_json::from_str(json).unwrap(),
                other => panic!("{reply} gave {other:?}"),
            };
            assert_eq!(delivered["id"]["error"] != MALFORMED_CALL, is_valid, "{reply}");
        }
    }
}
