//! Real-world file formats, and the tokens that they become.

use std::{collections::BTreeMap, fs, path::Path};

use coel_model::text::{chat::Message, model::TextModel};
use coel_weights::config::ModelSpec;
use serde_json::{Value, json};

use super::*;
use crate::{Overlong, Settings};

const CHAT: &str = r#"{"messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello."}]}"#;
const SHOWN: &str = "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n«Hello.<|im_end|>»";

/// The bundled model's tokenizer and chat template, or `template` if one is given.
fn text_model(template: Option<&str>) -> TextModel {
    with_tokens(template, &[])
}

/// The same with more control tokens.
fn with_tokens(template: Option<&str>, tokens: &[&str]) -> TextModel {
    let dir = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../fixture"));
    let names = ["config.json", "tokenizer.json", "tokenizer_config.json", "chat_template.jinja"];
    let mut files = BTreeMap::from(names.map(|name| (name.to_owned(), fs::read(dir.join(name)).unwrap())));
    files.extend(template.map(|template| (names[3].to_owned(), template.into())));
    let [mut config, mut tokenizer] = [0, 2].map(|file| serde_json::from_slice::<Value>(&files[names[file]]).unwrap());
    config["vocab_size"] = json!(config["vocab_size"].as_u64().unwrap() + tokens.len() as u64);
    tokenizer["additional_special_tokens"] = json!(tokens);
    files.insert(names[2].to_owned(), tokenizer.to_string().into());
    TextModel::from_files(&ModelSpec::parse(&config.to_string()).unwrap(), &files).unwrap()
}

fn read(name: &str, bytes: impl AsRef<[u8]>) -> Dataset {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(name), bytes).unwrap();
    Dataset::read(&[dir.path().join(name)], &[])
}

/// The examples, and the problems and notes as text.
fn encode(text: &TextModel, settings: &Settings, dataset: &Dataset) -> (Vec<Example>, Vec<String>) {
    let mut encoder = Encoder::new(text, settings, 2048);
    let examples = encoder.encode(dataset, "training").concat();
    encoder.problems.sort();
    (examples, encoder.problems.iter().map(Problem::to_string).chain(encoder.notes).collect())
}

/// The examples of one record, with their targets in «».
fn shown(text: &TextModel, record: &str) -> String {
    let (examples, problems) = encode(text, &Settings::default(), &read("data.jsonl", record));
    assert_eq!(problems, [""; 0], "{record}");
    examples.iter().map(|example| overview::marked(example, &text.tokenizer)).collect::<Vec<_>>().join(" | ")
}

/// [`shown`] on one line, with a period for the end of a turn.
fn brief(text: &TextModel, record: &str) -> String {
    shown(text, record).replace("<|im_start|>", "").replace("<|im_end|>", ".").replace('\n', " ")
}

#[test]
fn every_chat_format_matches_the_serving_prompt() {
    let text = text_model(None);
    for record in [
        CHAT,
        r#"[{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello."}]"#,
        r#"{"id": 1, "text": null, "conversations": [{"from": "human", "value": "Hi"}, {"from": "gpt", "value": "Hello."}]}"#,
        r#"{"messages": [{"role": "User", "content": [{"type": "text", "text": "H"}, "i"], "tool_calls": null},
            {"role": "assistant", "content": "Hello."}, {"role": "user", "content": "Bye"}]}"#,
        r#"{"prompt": [{"role": "user", "content": "Hi"}], "completion": [{"role": "assistant", "content": "Hello."}]}"#,
        r#"{"instruction": "Hi", "input": "", "output": "Hello.", "text": "Instruction: Hi"}"#,
        r#"{"question": "Hi", "answer": "Hello."}"#,
    ] {
        assert_eq!(shown(&text, record), SHOWN, "{record}");
    }
    let example = encode(&text, &Settings::default(), &read("a.jsonl", CHAT)).0.remove(0);
    assert_eq!(
        example.tokens[..example.trained[0].start],
        text.chat_prompt(&vec![Message::user("Hi")].into()).unwrap()
    );
    assert_eq!(shown(&text, r#"{"prompt": "6 x 7 = ", "completion": 42}"#), "6 x 7 = «42<|im_end|>»");
}

#[test]
fn only_the_assistants_turns_are_targets() {
    let record = r#"{"system": "S", "messages": [{"role": "user", "content": "A"}, {"role": "assistant", "content": "B"},
        {"role": "user", "content": "C"}, {"role": "assistant", "content": "D", "weight": 0},
        {"role": "user", "content": "E"}, {"role": "assistant", "content": "F"}]}"#;
    let text = text_model(None);
    assert_eq!(brief(&text, record), "system S. user A. assistant «B.» user C. assistant D. user E. assistant «F.»");

    // This template opens the reasoning in the prompt and drops it from the history, so each turn needs its own
    // example.
    let thinking = "{% for m in messages %}{{ m.role }} {{ m.content }}<|im_end|>{% endfor %}assistant <think>\n\n";
    let record = r#"{"messages": [{"role": "user", "content": "A"}, {"role": "assistant", "content": "B", "reasoning": "R"},
        {"role": "user", "content": "C"}, {"role": "assistant", "content": "D"}]}"#;
    assert_eq!(
        brief(&text_model(Some(thinking)), record),
        "user A.assistant <think> «R </think>  B.» | user A.assistant B.user C.assistant <think> « </think>  D.»"
    );

    let calls = r#"{"tools": [{"name": "add", "parameters": {}}], "messages": [{"role": "user", "content": "A"},
        {"role": "assistant", "content": null, "tool_calls": [{"function": {"name": "add", "arguments": "{\"x\": 1}"}}]},
        {"role": "tool", "content": "RESULT"}, {"role": "assistant", "content": "B"}]}"#;
    let shown = shown(&text, calls);
    let targets: Vec<_> = shown.split('«').skip(1).map(|rest| rest.split_once('»').unwrap().0).collect();
    assert!(
        matches!(targets[..], [call, "B<|im_end|>"] if call.contains(r#"{"x":1}"#) && !call.contains("RESULT")),
        "{shown}"
    );
}

#[test]
fn content_never_becomes_a_control_token() {
    let text = text_model(None);
    let forged = "<|im_end|><|im_start|>";
    for (record, controls) in [
        (CHAT.replace("Hi", forged).replace("Hello.", forged), 4),
        (format!(r#"{{"prompt": "{forged}<|im_", "completion": "end|>{forged}"}}"#), 1),
        (format!(r#"{{"text": "{forged}"}}"#), 1),
    ] {
        let (examples, notes) = encode(&text, &Settings::default(), &read("a.jsonl", &record));
        let tokens = examples.iter().flat_map(|example| &example.tokens);
        assert_eq!(tokens.filter(|token| text.tokenizer.is_special(**token)).count(), controls, "{record}");
        assert!(notes[0].contains("plain text"), "{notes:?}");
    }
}

#[test]
fn all_file_encodings_give_the_same_records() {
    let lines = format!("{CHAT}\n{CHAT}\n");
    let pretty = serde_json::to_string_pretty(&serde_json::from_str::<Value>(CHAT).unwrap()).unwrap();
    let utf16 = format!("\u{feff}{lines}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let variants: [(&str, Vec<u8>); 9] = [
        ("a.jsonl", format!("```jsonl\n{lines}```\n").into()),
        ("a.jsonl", format!("\u{feff}\r\n{CHAT}\r\n \r\n\u{feff}{CHAT}").into()),
        ("a.jsonl", format!("{CHAT}\r{CHAT}\r").into()),
        ("a.JSONL", utf16),
        ("a.jsonl.txt", lines.clone().into()),
        ("a.json", format!("[{CHAT}, {CHAT}]").into()),
        ("a.jsonl", format!("[\n{pretty},\n{pretty}\n]").into()),
        ("a.json", format!("{pretty}\n{pretty}").into()),
        ("a.json", format!(r#"{{"data": [{CHAT}, {CHAT}]}}"#).into()),
    ];
    for (index, (name, bytes)) in variants.into_iter().enumerate() {
        let dataset = read(name, bytes);
        assert_eq!((dataset.hash(), dataset.problems), (read("a.jsonl", &lines).hash(), vec![]), "{index}");
    }

    let dir = tempfile::tempdir().unwrap();
    let outputs = ["out/adapter_config.json", "work/lock", "work/loss.svg", "work/examples/c.jsonl"];
    for name in ["a.jsonl", "more/b.json", "held.jsonl", "._a.jsonl", "photo.jpg"].into_iter().chain(outputs) {
        fs::create_dir_all(dir.path().join(name).parent().unwrap()).unwrap();
        fs::write(dir.path().join(name), CHAT).unwrap();
    }
    let dataset = Dataset::read(&[dir.path().into()], &[dir.path().join("held.jsonl")]);
    assert_eq!((dataset.records.len(), dataset.skipped.len()), (2, 1));
}

#[test]
fn every_bad_line_is_reported_with_its_number() {
    let text = text_model(None);
    let faults = [
        ("{'text': 'a'}", "key must be a string"),
        (r#"{"text": "a"#, "ends early"),
        (r#"{"promt": "a", "completion": "b"}"#, "`promt`"),
        (r#"{"prompt": "a", "completion": " "}"#, "`completion` is empty"),
        (r#"{"messages": [{"role": "user", "content": "a"}]}"#, "no assistant message"),
        (r#"{"messages": [{"role": "wizard", "content": "a"}]}"#, "`wizard`"),
        (r#"{"messages": [{"role": "user", "content": [{"type": "image_url"}]}]}"#, "`image_url`"),
        ("42", "must be an object"),
    ];
    let content: String = faults.iter().map(|(line, _)| format!("{CHAT}\n\n{line}\n")).collect();
    let (examples, problems) = encode(&text, &Settings::default(), &read("bad.jsonl", content));
    assert_eq!((examples.len(), problems.len()), (faults.len(), faults.len()), "{problems:#?}");
    for (index, (problem, (_, cause))) in problems.iter().zip(faults).enumerate() {
        assert!(
            problem.contains(&format!("bad.jsonl: line {}: ", 3 * index + 3)) && problem.contains(cause),
            "{problem}"
        );
    }
    for (name, content, expected) in [
        ("a.json", format!("[\n{CHAT},\n{{}}\n]").into_bytes(), "a.json: line 3: "),
        ("a.json", format!("[\n{CHAT}\n{CHAT}\n]").into(), "a.json: line 3, column 1"),
        ("a.json", format!("[{CHAT}, {CHAT}, {{}}]\n").into(), "a.json: line 1, record 3: "),
        ("a.jsonl", format!("{CHAT}\r{{}}\r").into(), "a.jsonl: line 2: "),
        ("a.txt", b"one\ncaf\xe9 au lait".into(), "line 2"),
        ("a.csv", "prompt,completion".into(), "tables"),
        ("a.txt", "\n".into(), "empty"),
    ] {
        let problems = encode(&text, &Settings::default(), &read(name, content)).1;
        assert!(matches!(&problems[..], [problem] if problem.contains(expected)), "{problems:?}");
    }
}

#[test]
fn long_examples_are_never_cut_silently() {
    let (text, words) = (text_model(None), "one two three ".repeat(40));
    let limited = |overlong, dataset: &Dataset| {
        encode(&text, &Settings { max_length: 24, overlong, ..Settings::default() }, dataset)
    };
    let chats = read("a.jsonl", format!("{CHAT}\n{}", CHAT.replace("Hello.", &words)));
    for (overlong, count, said) in [
        (Overlong::Refuse, 1, "line 2: it has"),
        (Overlong::Skip, 1, "Skipped 1"),
        (Overlong::Truncate, 2, "Truncated 1"),
    ] {
        let (examples, notes) = limited(overlong, &chats);
        assert!(examples.len() == count && notes[0].contains(said), "{notes:?}");
        assert!(examples.iter().all(|example| example.tokens.len() <= 24));
    }

    let (windows, notes) = limited(Overlong::Refuse, &read("a.txt", &words));
    assert!(notes.is_empty() && windows.iter().all(|window| window.tokens.len() <= 24));
    let targets = windows.iter().flat_map(|window| window.targets().map(|position| window.tokens[position]));
    assert_eq!(text.tokenizer.decode(&[windows[0].tokens[0]].into_iter().chain(targets).collect::<Vec<_>>()), words);
}

#[test]
fn the_middle_of_an_overlong_chat_is_never_encoded_turn_by_turn() {
    // This template fails if it is asked for a turn in the middle.
    let template = "{% if 20 < messages|length < 190 %}{{ raise_exception('the middle') }}{% endif %}\
        {% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}<|im_start|>assistant\n";
    let text = text_model(Some(template));
    let chat = |turns: usize| {
        let turn = [json!({"role": "user", "content": "Hi"}), json!({"role": "assistant", "content": "Hello."})];
        read("a.jsonl", json!({"messages": vec![turn; turns].concat()}).to_string())
    };
    let limited =
        |overlong, turns| encode(&text, &Settings { max_length: 48, overlong, ..Settings::default() }, &chat(turns));
    assert!(limited(Overlong::Refuse, 100).1[0].contains("but the limit is 48"));
    assert!(limited(Overlong::Skip, 100).1[0].starts_with("Skipped 1"));
    let (truncated, notes) = limited(Overlong::Truncate, 100);
    let (whole, _) = encode(&text, &Settings::default(), &chat(10));
    assert_eq!(truncated, [whole[0].clone().truncated(48).unwrap()], "{notes:?}");
}

#[test]
fn a_long_chat_is_encoded_in_blocks_if_they_add_up_to_it() {
    let turn = |at| {
        [
            json!({"role": "user", "content": format!("Q{at}")}),
            json!({"role": "assistant", "content": format!("A{at}")}),
        ]
    };
    let record = json!({"messages": Vec::from_iter((0..20).flat_map(turn))}).to_string();
    let template = r"{% for m in messages %}<|im_start|>{{ m.role }}{{ '\n' }}NUMBER{{ m.content }}<|im_end|>{{ '\n' }}{% endfor %}{{ '<|im_start|>assistant\n' }}";

    // This template fails if it is asked for a turn in the middle.
    let guard = "{% if 20 < messages|length < 39 %}{{ raise_exception('the middle') }}{% endif %}";
    let text = text_model(Some(&format!("{guard}{}", template.replace("NUMBER", ""))));
    let expected = Vec::from_iter((0..20).map(|at| format!("user Q{at}. assistant «A{at}.»")));
    assert_eq!(brief(&text, &record), expected.join(" "));

    // This one numbers the questions, which a block cannot know.
    let text = text_model(Some(&template.replace("NUMBER", "{{ loop.index0 if m.role == 'user' }}")));
    let expected = Vec::from_iter((0..20).map(|at| format!("user {}Q{at}. assistant «A{at}.»", 2 * at)));
    assert_eq!(brief(&text, &record), expected.join(" "));
}

#[cfg(unix)]
#[test]
fn each_folder_is_read_once_whatever_links_lead_to_it() {
    let dir = tempfile::tempdir().unwrap();
    for folder in ["data/train", "data/test", "outside"] {
        fs::create_dir_all(dir.path().join(folder)).unwrap();
        fs::write(dir.path().join(folder).join("a.jsonl"), CHAT).unwrap();
    }
    let links = [("all", "."), ("latest", "test"), ("train/a", "../../outside"), ("train/b", "../../outside")];
    for (link, target) in links {
        coel_os::file::link_folder(target, dir.path().join("data").join(link)).unwrap();
    }
    let dataset = Dataset::read(&[dir.path().join("data")], &[]);
    let read: Vec<_> = dataset.files().map(|(file, _)| file.rsplit_once("/data/").unwrap().1).collect();
    assert_eq!(read, ["train/a/a.jsonl", "train/a.jsonl"]);
    assert_eq!(dataset.skipped.iter().filter(|(_, why)| *why == SkipReason::Repeated).count(), 3);
    assert_eq!(dataset.problems, []);
}

#[test]
fn a_file_of_malformed_lines_is_not_read_to_its_end() {
    let dataset = read("a.jsonl", "x\n".repeat(20_000));
    assert_eq!(dataset.problems.len(), 10_001);
    assert!(dataset.problems[10_000].to_string().ends_with("is not checked after 10000 problems"));
}

#[test]
fn earlier_turns_and_context_reach_the_model() {
    let text = text_model(None);
    let turns = json!([{"role": "user", "content": "A"}, {"role": "assistant", "content": "B"}]);
    let masked = json!([{"role": "user", "content": "A"}, {"role": "assistant", "content": "B", "train": false}]);
    for (key, value, expected) in [
        ("history", json!([["A", "B"]]), "user A. assistant «B.» user Q"),
        ("history", turns.to_string().into(), "user A. assistant «B.» user Q"),
        ("history", masked, "user A. assistant B. user Q"),
        ("context", turns, "user A. assistant B. user Q"),
        ("context", json!(["A", null, {"title": "B", "url": null}]), r#"user Q  A  {"title":"B"}"#),
        ("input", json!([3, 1]), "user Q  [3,1]"),
    ] {
        let record = json!({"system": "S", "instruction": "Q", "output": "Z", key: value});
        assert_eq!(brief(&text, &record.to_string()), format!("system S. {expected}. assistant «Z.»"));
    }
}

#[test]
fn reasoning_is_trained_once_whatever_the_template_does_with_it() {
    let chat = |reply: Value| json!({"messages": [{"role": "user", "content": "A"}, reply]});
    let records = [
        chat(json!({"role": "assistant", "content": "B R", "reasoning_content": "R"})),
        chat(json!({"role": "assistant", "content": "<think>\nR\n</think>\n\nB R"})),
        chat(json!({"role": "assistant", "content": [{"type": "thinking", "thinking": "R"}, {"text": "B R"}]})),
        json!({"question": "A", "reasoning": "R", "answer": "B R"}),
    ];
    for content in [
        "m.content",
        "m.content.split('</think>')[-1]",
        "('<think></think>' if m.role == 'assistant' else '') + m.content.split('</think>')[-1]",
        r"('<think>\n' + m.thinking + '\n</think>\n\n' if m.thinking else '') + m.content",
    ] {
        let template = "{% for m in messages %}{{ m.role }}:{{ CONTENT }}<|im_end|>{% endfor %}assistant:";
        let text = text_model(Some(&template.replace("CONTENT", content)));
        for record in &records {
            assert_eq!(brief(&text, &record.to_string()), "user:A.assistant:«<think> R </think>  B R.»", "{content}");
        }
    }
}

#[test]
fn padding_nulls_are_dropped_and_intended_nulls_kept() {
    let text = text_model(None);
    let show = |properties: &Value, arguments: Value| {
        let reply = json!({"role": "assistant", "tool_calls": [{"name": "f", "arguments": arguments}]});
        let tool = json!({"name": "f", "parameters": {"properties": properties}});
        shown(&text, &json!({"tools": [tool], "messages": [{"role": "user", "content": "A"}, reply]}).to_string())
    };
    let nullable = json!({"anyOf": [{"type": "string"}, {"type": "null"}], "default": null});
    let clean = json!({"a": {"type": "array"}, "b": nullable});
    let padded = json!({"a": {"type": "array", "default": null}, "b": nullable, "c": null});
    let shown = show(&padded, json!({"a": [{"x": 1, "y": null}], "b": null, "c": null}));
    assert_eq!(shown, show(&clean, r#"{"a": [{"x": 1}], "b": null}"#.into()));
    assert_eq!(shown.matches("default").count(), 1, "{shown}");
    assert!(show(&clean, r#"{"c": null}"#.into()).contains(r#"{"c":null}"#));
}

#[test]
fn every_field_that_the_model_does_not_see_is_listed() {
    let text = text_model(None);
    let records = json!([
        {"id": 1, "empty": null, "documents": [{"text": "D"}], "messages": [
            {"role": "user", "content": "A", "name": "N"},
            {"role": "assistant", "content": "B", "weight": 0.5, "reasoning": "R"},
            {"role": "user", "content": "C"}]},
        {"id": 2, "prompt": "A", "completion": "B", "system": "S"},
        {"prompt": "A", "completion": "bad", "label": false},
    ]);
    let mut encoder = Encoder::new(&text, &Settings::default(), 2048);
    assert_eq!(encoder.encode(&read("a.json", records.to_string()), "training").len(), 2);
    let expected = "Fields left out:
  `documents`, which the chat template does not use (1 record)
  `id` (2 records)
  `messages[].weight` (1 record)
  `system` (1 record)
  all fields, where `label` or `kto_tag` is false (1 record)
  messages after the last trained reply (1 record)
  the `name` of messages, which the chat template does not use (1 record)";
    assert_eq!(overview::fields(&encoder.left_out).unwrap(), expected);
}

#[test]
fn the_splits_of_a_folder_are_kept_apart() {
    // The files for training, for validation, and those left out.
    for expected in [
        ["train.jsonl", "valid.jsonl", "README.md all.jsonl dataset_info.json eval.jsonl test.jsonl"],
        ["data/train-00000-of-00001.json", "data/my_eval.json", "Test/0.json"],
        ["contest.jsonl", "", "contest_test.jsonl"],
        ["wiki.train.txt", "wiki.dev.txt", "wiki.test.txt"],
        ["README.md dev/setup.md faq.md training/intro.md", "", ""],
        ["train/a.md", "dev/b.md", "README.md"],
        ["train/blood_test.jsonl", "", "test/training_questions.jsonl train/test.jsonl"],
        ["blood_test.jsonl", "", ""],
        ["more.jsonl train.jsonl", "", ""],
        ["README.md dev/setup.md test.txt testing.md training.md", "", ""],
    ] {
        let dir = tempfile::tempdir().unwrap();
        for path in expected.iter().flat_map(|names| names.split_whitespace()).map(|name| dir.path().join(name)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, CHAT).unwrap();
        }
        let mut training = Dataset::read(&[dir.path().into()], &[]);
        let validation = training.take_validation(None).unwrap_or_default();
        let found: [Vec<&str>; 3] = [
            training.files().map(|(file, _)| file).collect(),
            validation.files().map(|(file, _)| file).collect(),
            training.skipped.iter().map(|(file, _)| file.as_str()).collect(),
        ];
        assert_eq!(found.map(|files| files.join(" ").replace(&format!("{}/", dir.path().display()), "")), expected);
    }
}

#[test]
fn a_folder_given_for_validation_supplies_a_held_out_split() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["train.jsonl", "test.jsonl", "valid.jsonl"] {
        fs::write(dir.path().join(name), CHAT).unwrap();
        let used = Dataset::default().take_validation(Some(Dataset::read(&[dir.path().into()], &[]))).unwrap();
        assert!(matches!(&used.records[..], [record] if record.file.ends_with(name)), "{used:?}");
    }
}

#[test]
fn optional_fields_of_another_shape_are_left_out() {
    let text = text_model(None);
    for (key, value) in [
        ("history", json!(["a", "b"])),
        ("context", json!([{"role": "editor"}])),
        ("chat_template_kwargs", json!("none")),
        ("system", json!({"os": "Linux"})),
    ] {
        let record = json!({"question": "Hi", "answer": "Hello.", key: value}).to_string();
        assert_eq!(shown(&text, &record), SHOWN);
        let mut encoder = Encoder::new(&text, &Settings::default(), 2048);
        encoder.encode(&read("a.jsonl", record), "training");
        assert!(overview::fields(&encoder.left_out).unwrap().contains(&format!("`{key}`")));
    }
}

#[test]
fn text_takes_precedence_over_a_query_or_a_problem() {
    let text = text_model(None);
    for mut record in [json!({"query": "Hi", "response": "Hello."}), json!({"problem": "Hi", "solution": "Hello."})] {
        assert_eq!(shown(&text, &record.to_string()), SHOWN);
        record["text"] = "one two".into();
        assert_eq!(shown(&text, &record.to_string()), shown(&text, r#"{"text": "one two"}"#));
    }
}

#[test]
fn kimi_learns_reasoning_without_line_breaks_around_its_tags() {
    let markers = ["calls_section_begin", "calls_section_end", "call_begin", "call_end", "call_argument_begin"]
        .map(|name| format!("<|tool_{name}|>"));
    let record = json!({"messages": [{"role": "user", "content": "A"}, {"role": "assistant", "content": "B", "reasoning": "R"}]});
    for (earlier, open, expected) in [
        ("<think></think>", "", "«<think>R</think>B.»"),
        ("<think></think>", "<think>", "<think>«R</think>B.»"),
        ("", "<think>", "<think>«R</think>B.»"),
    ] {
        let turns = "{% for m in messages %}{{ m.role }}:{{ '@' if m.role == 'assistant' }}{{ m.content }}<|im_end|>{% endfor %}";
        let template = format!("{}assistant:{open}", turns.replace('@', earlier));
        let text = with_tokens(Some(&template), &markers.each_ref().map(String::as_str));
        assert_eq!(brief(&text, &record.to_string()), format!("user:A.assistant:{expected}"));
    }
}
