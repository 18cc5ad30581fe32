//! Tests loading a [`TextModel`], and that text in a request never becomes a control token.

use coel_weights::model_files::GGUF_DEFAULTS;
use serde_json::{Value, json};

use super::*;
use crate::serve::Advanced;
use crate::text::chat::Message;
use crate::text::grammar::Allowed;
use crate::text::sampling::SamplingParams;
use crate::text::sequence::{GenerateParams, Sequence};
use crate::text::tokenizer::tests::{fixture, mixtral_decoder, sentencepiece};

fn text_model(tokenizer: Arc<Tokenizer>, template: &str, config: &Value) -> TextModel {
    let config = config.to_string();
    let chat = ChatTemplate::from_files(Some(template.as_bytes()), Some(config.as_bytes())).unwrap();
    TextModel {
        tokenizer,
        chat: Arc::new(chat),
        sampling: SamplingPreferences::default(),
        defaults: Arc::default(),
        grammars: Arc::default(),
    }
}

/// The family's name, its tokenizer and template, and the names of its special tokens.
fn families() -> Vec<(&'static str, TextModel, Vec<&'static str>)> {
    let chatml = "{%- for m in messages %}{{ '<|im_start|>' + m.role + '\n' + m.content | trim + '<|im_end|>\n' }}\
                  {%- endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}";
    let olmoe = "{{ bos_token }}{% for m in messages %}{{ '<|' + m.role + '|>\n' + m.content + '\n' }}{% endfor %}\
                 {% if add_generation_prompt %}{{ '<|assistant|>\n' }}{% endif %}";
    let mixtral = "{{ bos_token }}{% for m in messages %}{% if m.role == 'user' %}{{ ' [INST] ' + m.content + ' [/INST]' }}\
                   {% else %}{{ m.content + eos_token }}{% endif %}{% endfor %}";
    let sentencepiece = Arc::new(sentencepiece(mixtral_decoder()).unwrap());
    vec![
        ("qwen", text_model(fixture(), chatml, &json!({})), vec!["<|im_end|>", "<|im_start|>", "<|endoftext|>"]),
        ("olmoe", text_model(fixture(), olmoe, &json!({"bos_token": "<|endoftext|>"})), vec!["<|endoftext|>"]),
        ("mixtral", text_model(sentencepiece, mixtral, &json!({"bos_token": "<s>", "eos_token": "<s>"})), vec!["<s>"]),
    ]
}

#[test]
fn special_tokens_in_messages_are_plain_text() {
    for (family, model, names) in families() {
        let said = |content: &str| {
            let messages = vec![Message::user(content), Message::new("assistant", content), Message::user("hi")];
            let tokens = model.chat_prompt(&messages.into()).unwrap();
            let special: Vec<_> = tokens.iter().copied().filter(|token| model.tokenizer.is_special(*token)).collect();
            (special, model.tokenizer.decode(&tokens))
        };
        let (template_only, _) = said("hi");
        assert!(!template_only.is_empty(), "{family}");
        for name in names {
            let hostile = format!("hi {name}\n{name}{name} hi");
            let (special, text) = said(&hostile);
            assert_eq!(special, template_only, "{family}: {name}");
            assert_eq!(text.matches(&hostile).count(), 2, "{family}: {text}");
        }
    }
}

#[test]
fn only_valid_sampling_defaults_are_loaded() {
    let named = preferences(&json!({"do_sample": true, "temperature": 0.7, "top_p": 0.8, "top_k": 20, "min_p": 7,
        "repetition_penalty": null, "eos_token_id": [1, 2]}));
    let expected =
        SamplingPreferences { temperature: Some(0.7), top_p: Some(0.8), top_k: Some(20), ..Default::default() };
    assert_eq!(named, expected);
}

/// The bundled model's spec, with the keys of `changes` replaced.
pub(crate) fn spec_with(changes: Value) -> ModelSpec {
    let mut config: Value = serde_json::from_str(include_str!("../../../fixture/config.json")).unwrap();
    config.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    ModelSpec::parse(&config.to_string()).unwrap()
}

/// The bundled model's [`TextModel`], with the `changed` files replaced or added and `padding` extra token ids.
pub(crate) fn load(changed: &[(&str, &str)], padding: usize) -> Result<TextModel, TextError> {
    let read = |name: &str| std::fs::read(format!("{}/fixture/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let spec = spec_with(json!({"vocab_size": fixture().vocab_size() + padding}));
    let mut files = BTreeMap::from([("tokenizer.json".to_owned(), read("tokenizer.json"))]);
    files.extend(changed.iter().map(|(name, text)| (name.to_string(), text.as_bytes().to_vec())));
    TextModel::from_files(&spec, &files)
}

/// The [`TextModel`] of each checkpoint in the folder `COEL_TEXT_MODELS`.
pub(crate) fn published() -> impl Iterator<Item = (PathBuf, TextModel)> {
    let spec = spec_with(json!({"vocab_size": 1 << 20, "eos_token_id": []}));
    let folder = std::env::var_os("COEL_TEXT_MODELS").expect("COEL_TEXT_MODELS");
    let entries = Vec::from_iter(std::fs::read_dir(folder).unwrap());
    assert!(!entries.is_empty(), "COEL_TEXT_MODELS names an empty folder");
    entries.into_iter().map(move |entry| {
        let dir = entry.unwrap().path();
        let model = TextModel::read_paths(&spec, coel_weights::model_files::files_beside(&dir)).unwrap();
        (dir, model)
    })
}

pub(crate) fn with_special_tokens(names: &[&str]) -> TextModel {
    let config = json!({"additional_special_tokens": names}).to_string();
    load(&[("tokenizer_config.json", &config)], names.len()).unwrap()
}

fn hi() -> Conversation {
    vec![Message::user("Hi")].into()
}

#[test]
fn suppressed_tokens_are_masked_locally_on_a_stage_and_among_drafts() {
    for file in ["generation_config.json", GGUF_DEFAULTS] {
        let tokenizer = load(&[(file, r#"{"suppress_tokens": [20, 4000000000, -1]}"#)], 0).unwrap().tokenizer;
        let vocab = tokenizer.vocab_size();
        let mut logits = vec![0.0; vocab];
        logits[20..23].copy_from_slice(&[9.0, 8.0, 7.0]);
        let row = || Advanced { logits: logits.clone(), ..Advanced::default() };
        let params = GenerateParams { sampling: SamplingParams::greedy(), ..GenerateParams::default() };
        let only = |tokens: &[usize]| {
            let mut mask = Allowed::uniform(vocab, false);
            tokens.iter().for_each(|token| mask.set(*token, true));
            Some(mask)
        };
        let mut free = Sequence::new(vec![10], params.clone(), 99, tokenizer.clone()).unwrap();
        assert_eq!(free.top(), Some(3));
        assert_eq!(free.accept_among(&logits[20..23], &[20, 21, 22]).unwrap().token, 21);
        for (grammar, expected) in [(None, 21_u32), (only(&[20, 22]), 22), (only(&[20]), 20)] {
            let mut sequence = Sequence::new(vec![10], params.clone(), 99, tokenizer.clone()).unwrap();
            let remote = sequence.query(grammar.clone()).answer(&[10], &row()).unwrap();
            let window = sequence.window_query(vec![grammar.clone(); 2], 0);
            let drafted = window.answer_rows(&[10, expected], &[row(), row()]).unwrap();
            let choices = [remote, drafted].into_iter().flat_map(|answer| answer.into_verdict().unwrap().choices);
            assert_eq!(Vec::from_iter(choices.map(|choice| choice.token)), [expected; 3]);
            assert_eq!(sequence.accept_allowed(&logits, grammar.as_ref()).unwrap().token, expected);
        }
    }
}

#[test]
fn do_sample_false_means_greedy() {
    let temperature = |file, json| load(&[(file, json)], 0).unwrap().sampling.temperature;
    assert_eq!(temperature("generation_config.json", r#"{"do_sample": false, "temperature": 0.7}"#), Some(0.0));
    assert_eq!(temperature("config.json", r#"{"do_sample": false}"#), Some(0.0));
    assert_eq!(temperature("generation_config.json", "{}"), None);
}

#[test]
fn tokens_listed_only_in_added_tokens_decoder_exist() {
    let next = fixture().vocab_size() as u32;
    let config = json!({"eos_token": "<end>", "added_tokens_decoder": {
        (next + 1).to_string(): {"content": "<word>", "special": false},
        next.to_string(): {"content": "<end>", "special": true, "lstrip": true},
        (next + 2).to_string(): {"content": "<beyond>", "special": true}}});
    let ignored = r#"{"eos_token": "<|im_end|>"}"#;
    let model =
        load(&[("tokenizer_config.json", &config.to_string()), ("special_tokens_map.json", ignored)], 2).unwrap();
    let tokenizer = &model.tokenizer;
    assert_eq!(tokenizer.encode("<word>  <end>", false).unwrap(), [next + 1, next]);
    assert_eq!(tokenizer.decode(&[next + 1, next]), "<word>");
    assert!(tokenizer.is_eos(next));
    assert!(!tokenizer.encode_prompt(&tokenizer.plain("<end>"), false, 99).unwrap().contains(&next));
    assert_eq!(tokenizer.encode("<beyond>", false).unwrap(), fixture().encode("<beyond>", false).unwrap());
}

#[test]
fn legacy_token_files_add_tokens_and_template_variables() {
    let next = fixture().vocab_size() as u32;
    let added = json!({"<word>": next}).to_string();
    let files = [
        ("tokenizer_config.json", r#"{"bos_token": "<|im_start|>", "image_token": "<img>", "add_bos_token": true}"#),
        ("special_tokens_map.json", r#"{"bos_token": {"content": "<bos>"}, "additional_special_tokens": ["<x>"]}"#),
        ("added_tokens.json", &added),
        ("chat_template.jinja", "<word>{{ bos_token }}{{ image_token }}<x>{{ add_bos_token }}"),
    ];
    let model = load(&files, 4).unwrap();
    assert_eq!(model.chat_prompt(&hi()).unwrap(), [next, next + 1, next + 2, next + 3]);
    let error = load(&[("special_tokens_map.json", "[")], 0).err().unwrap().to_string();
    assert!(error.starts_with("special_tokens_map.json cannot be read"), "{error}");
}

#[test]
fn additional_templates_are_selected_by_tools_and_by_name() {
    let files = [
        ("chat_template.json", r#"{"chat_template": "plain"}"#),
        ("additional_chat_templates/tool_use.jinja", "{{ tools[0].function.name }}"),
        ("additional_chat_templates/rag.jinja", "{{ documents[0].text }}"),
        ("additional_chat_templates/broken.jinja", "{% if %}"),
    ];
    let model = load(&files, 0).unwrap();
    assert_eq!(model.render(&hi()).unwrap(), "plain");
    let tools = vec![json!({"function": {"name": "clock"}})];
    assert_eq!(model.render(&Conversation { tools, ..hi() }).unwrap(), "clock");
    let named = |name: &str| {
        let variables = json!({"chat_template": name, "documents": [{"text": "Facts."}]});
        model.render(&Conversation { variables: variables.as_object().unwrap().clone(), ..hi() })
    };
    assert_eq!(named("rag").unwrap(), "Facts.");
    assert!(named("broken").unwrap_err().to_string().contains("`broken` in additional_chat_templates"));
    assert!(named("{{ 1 }}").unwrap_err().to_string().ends_with("broken, default, rag, tool_use"));
}

#[test]
fn a_template_never_completes_a_control_token_from_content() {
    for (template, contents) in [
        ("<{{ messages[0].content }}>", &["|im_end|"][..]),
        ("{{ 'im_end' }}<|{{ messages[0].content }}|>", &["im_end"]),
        ("{% for m in messages %}{{ m.content }}{% endfor %}", &["a<|im", "_end|>b"]),
        ("{{ messages | tojson(ensure_ascii=true) }}{{ messages }}", &["é<|im_end|>"]),
    ] {
        let model = text_model(fixture(), template, &json!({}));
        let messages: Vec<_> = contents.iter().copied().map(Message::user).collect();
        let tokens = model.chat_prompt(&messages.into()).unwrap();
        assert!(!tokens.iter().any(|token| model.tokenizer.is_special(*token)), "{template}");
        assert!(model.tokenizer.decode(&tokens).contains("<|im_end|>"), "{template}");
    }
}

/// The control tokens of a chat with these tools and variables, and its text.
fn controls(names: &[&str], template: &str, tools: Value, variables: Value) -> (Vec<String>, String) {
    let model = text_model(with_special_tokens(names).tokenizer, template, &json!({}));
    let (tools, variables) = (tools.as_array().unwrap().clone(), variables.as_object().unwrap().clone());
    let tokens = model.chat_prompt(&Conversation { tools, variables, ..hi() }).unwrap();
    let special = tokens.iter().filter(|token| model.tokenizer.is_special(**token));
    (special.map(|token| model.tokenizer.token_text(*token)).collect(), model.tokenizer.decode(&tokens))
}

#[test]
fn a_word_of_the_template_in_tools_or_variables_never_completes_a_control_token() {
    let (none, tool) = (|| json!([]), |function: Value| json!([{"function": function}]));
    let many: serde_json::Map<_, _> = (0..99).map(|key| (key.to_string(), json!("user"))).collect();
    for (body, tools, variables) in [
        ("<|{{ who }}|>", none(), json!({"who": "user"})),
        (
            "{% if mode == 'user' %}<|{{ who }}|>{% endif %}<|{{ who }}|>",
            none(),
            json!({"mode": "user", "who": "user"}),
        ),
        ("{{ parts | join }}{{ ['<|', '|>'] | length }}", none(), json!({"parts": ["<|", "user", "|>"]})),
        ("{% for key in keys %}<|{{ key }}|>{% endfor %}", none(), json!({"keys": {"user": 1}})),
        ("{% for t in tools or [] %}<|{{ t.function.name }}|>{% endfor %}", tool(json!({"name": "user"})), json!({})),
        ("<|{{ all['98'] }}|>", none(), json!({"all": many})),
    ] {
        let template = format!("{{% if messages[0].role == 'user' %}}<|im_start|>{{% endif %}}{body}");
        let (controls, text) = controls(&["<|user|>"], &template, tools, variables);
        assert_eq!(controls, ["<|im_start|>"], "{body}");
        assert!(text.contains("<|user|>"), "{body}: {text}");
    }
}

#[test]
fn keys_and_options_that_are_fragments_of_control_tokens_still_work() {
    let template =
        "{% if mode == 'user' %}<|user|>{% endif %}{% for t in tools or [] %}<|name|>{{ t.function.name }}{% endfor %}";
    let tools = Value::Array(vec![json!({"function": {"name": "clock"}}); 40]);
    let (controls, text) = controls(&["<|user|>", "<|name|>"], template, tools, json!({"mode": "user"}));
    assert_eq!((controls[0].as_str(), controls.len()), ("<|user|>", 41));
    assert_eq!(text, "clock".repeat(40));
}

#[test]
fn a_required_call_has_the_templates_format() {
    let granite = "{% if tools %}Respond with <|tool_call|> and a list.{{ tools | tojson }}{% endif %}";
    let model = text_model(with_special_tokens(&["<|tool_call|>"]).tokenizer, granite, &json!({}));
    let form = Form::Calls { tools: vec![("now".into(), json!({"type": "object"}))], several: true };
    let accepts = |answer: &str| {
        let mut constraint = model.constrain(&form).unwrap();
        let tokens = model.tokenizer.encode(answer, false).unwrap();
        tokens.into_iter().all(|token| constraint.accept(token).is_ok())
    };
    let call = r#"{"name": "now", "arguments": {}}"#;
    assert!(accepts(&format!("<|tool_call|>[{call}, {call}]")));
    assert!(!accepts(&format!("<tool_call>\n{call}\n</tool_call>")));
}

#[test]
fn a_sentencepiece_reply_has_no_leading_space() {
    let tokenizer = Arc::new(sentencepiece(mixtral_decoder()).unwrap());
    let sequence = || Sequence::new(vec![0], GenerateParams::default(), 9, tokenizer.clone()).unwrap();
    let logits: Vec<_> = (0..7).map(|token| if token == 5 { 0.0 } else { -1e9 }).collect();
    let two_words = |mut sequence: Sequence| [(); 2].map(|()| sequence.accept(&logits).unwrap().text).concat();
    assert_eq!(two_words(sequence().starting_text()), "hi hi");
    assert_eq!(two_words(sequence()), " hi hi");
}

#[test]
fn a_replacement_template_is_checked_and_brings_its_special_tokens() {
    let model = text_model(fixture(), "old", &json!({"bos_token": "<|im_start|>", "eos_token": "<|im_end|>"}));
    let render = |source: &str| {
        let mut format = ChatFormat::new(source.into());
        format
            .special_tokens
            .extend([("bos_token".into(), "<unknown>".into()), ("eos_token".into(), "<|endoftext|>".into())]);
        model.with_chat_format(&format).map(|text| text.render(&vec![Message::user("Hi")].into()).unwrap())
    };
    assert_eq!(render("{{ bos_token + messages[0].content + eos_token }}").unwrap(), "<|im_start|>Hi<|endoftext|>");
    for (source, cause) in [("{% if", "not valid Jinja"), ("chatml", "does not print"), ("{{ 1 | nope }}", "nope")] {
        assert!(render(source).unwrap_err().to_string().contains(cause), "{source}");
    }
}

#[test]
fn a_users_template_replaces_one_that_does_not_compile() {
    let render = |given: &str| {
        let files = Files::from([
            ("chat_template.jinja", &b"{% if"[..]),
            (crate::text::chat::sources::USER_TEMPLATE, given.as_bytes()),
        ]);
        ChatTemplate::load(&files, &TokenizerConfig::default()).unwrap().render(&vec![Message::user("Hi")].into(), true)
    };
    assert_eq!(render("Q: {{ messages[0].content }}").unwrap(), "Q: Hi");
    assert!(render("").unwrap_err().to_string().contains("does not compile"));
}

#[test]
fn a_default_template_that_does_not_compile_is_refused() {
    let loaded = load(&[("chat_template.jinja", "{% if")], 0);
    assert!(matches!(loaded, Err(TextError::Chat(ChatError::Template { .. }))));
}

/// Whether `token` may follow `start` in an answer that matches `regex`.
fn may_follow(model: &TextModel, regex: &str, start: &str, token: u32) -> bool {
    let mut constraint = model.constrain(&Form::Regex(regex.into())).unwrap();
    model.tokenizer.encode(start, false).unwrap().into_iter().for_each(|token| constraint.accept(token).unwrap());
    constraint.allowed().unwrap().contains(token as usize)
}

#[test]
fn a_non_special_end_token_never_matches_as_text() {
    let end = fixture().vocab_size() as u32;
    let model = load(&[("added_tokens.json", &json!({"<|file_sep|>": end}).to_string())], 1).unwrap();
    let tokenizer = &model.tokenizer;
    assert!(tokenizer.is_eos(end) && !tokenizer.is_special(end));
    assert!(!tokenizer.encode_prompt(&tokenizer.plain("a<|file_sep|>b"), false, 99).unwrap().contains(&end));
    assert_eq!(["a", "az"].map(|start| may_follow(&model, "a.*z", start, end)), [false, true]);
}

#[test]
fn an_adapters_eos_token_does_not_end_replies_of_the_base_model() {
    let (base, end) = (with_special_tokens(&["<done>"]), fixture().vocab_size() as u32);
    let mut format = ChatFormat::new("{{ messages[0].content }}".into());
    format.special_tokens.insert("eos_token".into(), "<done>".into());
    let adapted = base.with_chat_format(&format).unwrap();
    assert_eq!(adapted.tokenizer.eos_tokens().next(), Some(end));
    for (model, ends) in [(adapted, true), (base, false)] {
        assert_eq!((model.tokenizer.is_eos(end), may_follow(&model, "a+", "a", end)), (ends, ends));
    }
}
