//! Tests each family's format from the prompt to the parts of a reply, with short templates that mimic the published
//! ones.

mod agents;
mod blocks;
mod slips;
mod thought_markers;

use std::sync::LazyLock;

use rand::{RngExt, SeedableRng};
use serde_json::{Map, Value, json};

use super::*;
use crate::text::answer::{AnswerParser, CallFormat, Part};
use crate::text::chat::{Conversation, Message, ToolCall};
use crate::text::grammar::{Constraint, Form};
use crate::text::model::TextModel;
use crate::text::model::tests::load;
use crate::text::sampling::{Choice, SamplingParams};
use crate::text::sequence::{GenerateParams, Sequence};

/// A model whose template is built from three snippets: `tools` writes the tool `t`, `call` writes the call `f`, and
/// `end` is the generation prompt.
fn model(special: &[&str], ordinary: &[&str], [tools, call, end]: [&str; 3]) -> TextModel {
    let template = format!(
        "{{% for t in tools or [] %}}{tools}{{% endfor %}}{{% for m in messages %}}{{{{ m.role }}}}: {{{{ m.content }}}}\
         {{% for c in m.tool_calls %}}{{% set f = c.function %}}{call}{{% endfor %}};{{% endfor %}}{end}"
    );
    with_template(special, ordinary, Some(&template))
}

fn with_template(special: &[&str], ordinary: &[&str], template: Option<&str>) -> TextModel {
    let tokens = special.iter().map(|name| (name, true)).chain(ordinary.iter().map(|name| (name, false)));
    let declare =
        |((name, special), id): ((&&str, bool), u32)| (id.to_string(), json!({"content": name, "special": special}));
    let added: Map<_, _> = tokens.zip(4096..).map(declare).collect();
    let config = json!({"added_tokens_decoder": added, "chat_template": template, "eos_token": "<|im_end|>"});
    load(&[("tokenizer_config.json", &config.to_string())], added.len()).unwrap()
}

const LIST: &str = "{{ t | tojson }}";

static HARMONY: LazyLock<TextModel> = LazyLock::new(|| {
    let tools = "{{ t.function.name + t.function.description }}";
    let call = "<|start|>assistant to=functions.{{ f.name }}<|message|>{{ f.arguments | tojson }}<|call|>";
    model(Markup::Harmony.markers(), &[], [tools, call, "{{ reasoning_effort }}<|start|>assistant"])
});
// As in a GGUF file, the markers are not declared special.
static GEMMA: LazyLock<TextModel> = LazyLock::new(|| {
    let call = "<|tool_call>call:{{ f.name }}{{ f.arguments }}<tool_call|>";
    let end = "{% if not enable_thinking %}<|channel>thought\n<channel|>{% endif %}";
    model(&[], Markup::Gemma.markers(), [LIST, call, end])
});
static DEEPSEEK_3: LazyLock<TextModel> = LazyLock::new(|| deepseek(""));
static DEEPSEEK_31: LazyLock<TextModel> =
    LazyLock::new(|| deepseek("<｜tool▁call▁begin｜>{{ f.name + '<｜tool▁sep｜>' + f.arguments }}<｜tool▁call▁end｜>"));
static QWEN: LazyLock<TextModel> = LazyLock::new(|| {
    model(&[], &TAGS[..4], [LIST, "<tool_call>\n<function={{ f.name }}>{{ f.arguments }}", "{{ '<think>\n' }}"])
});
static GLM_45: LazyLock<TextModel> =
    LazyLock::new(|| model(&[], &TAGS, [LIST, "<tool_call>{{ f.name }}\n<arg_key>{{ f.arguments }}", ""]));
static GLM_47: LazyLock<TextModel> =
    LazyLock::new(|| model(&[], &TAGS, [LIST, "<tool_call>{{ f.name }}<arg_key>{{ f.arguments }}", "<think>"]));

const TAGS: [&str; 8] =
    ["<think>", "</think>", "<tool_call>", "</tool_call>", "<arg_key>", "</arg_key>", "<arg_value>", "</arg_value>"];

fn deepseek(call: &str) -> TextModel {
    let ordinary = [Markup::DeepSeek.markers(), &TAGS[..2], &["<｜User｜>"]].concat();
    model(&[], &ordinary, ["", call, "<｜User｜>{{ '<think>' if thinking }}"])
}

fn schemas() -> Vec<(String, Value)> {
    let place = json!({"type": "object", "properties": {"lat": {"type": "number"}}, "required": ["lat"]});
    let properties = json!({
        "city": {"type": "string", "minLength": 2, "maxLength": 40},
        "days": {"type": "integer", "maximum": 9},
        "near": {"type": "array", "items": {"$ref": "#/$defs/place"}, "maxItems": 2},
        "unit": {"anyOf": [{"enum": ["C", "F"]}, {"type": "null"}]},
    });
    let weather = json!({"type": "object", "properties": properties, "required": ["city"], "$defs": {"place": place}});
    let code =
        json!({"properties": {"id": {"type": "string", "pattern": "^[A-Z]+$", "maxLength": 9}}, "required": ["id"]});
    vec![("weather".into(), weather), ("now".into(), json!({"type": "object"})), ("code".into(), code)]
}

fn tools() -> Vec<Value> {
    let tool = |(name, schema)| json!({"type": "function", "function": {"name": name, "parameters": schema}});
    schemas().into_iter().map(tool).collect()
}

fn chat(variables: &Value) -> Conversation {
    Conversation {
        messages: vec![Message::user("Hi")],
        tools: tools(),
        variables: variables.as_object().unwrap().clone(),
    }
}

/// A prompt that asks for reasoning, as a node builds it.
struct Prompt {
    model: &'static TextModel,
    tokens: Vec<u32>,
    is_in_think: bool,
}

impl Prompt {
    fn new(model: &'static TextModel, prefill: Option<&Message>) -> Self {
        let mut text = model.render(&chat(&json!({"reasoning_effort": "high"}))).unwrap();
        let is_in_think = model.open_reply(&mut text, prefill);
        Self { model, tokens: model.tokenizer.encode_prompt(&text, false, usize::MAX).unwrap(), is_in_think }
    }

    fn encode(&self, reply: &str) -> Vec<u32> {
        let tokenizer = &self.model.tokenizer;
        let mut tokens = tokenizer.encode_prompt(reply, false, usize::MAX).unwrap();
        tokens.extend(
            tokenizer.eos_tokens().next().filter(|_| tokens.last().is_none_or(|last| !tokenizer.is_eos(*last))),
        );
        tokens
    }

    fn sequence(&self, stop: &[&str], budget: Option<usize>) -> Sequence {
        let stop = stop.iter().map(ToString::to_string).collect();
        let params = GenerateParams { stop, sampling: SamplingParams::greedy(), ..Default::default() };
        let sequence = Sequence::new(self.tokens.clone(), params, 1 << 16, self.model.tokenizer.clone());
        sequence.unwrap().chat_reply_within(self.is_in_think, budget)
    }

    /// The parts of a reply, as `[kind, content]`.
    fn parts(&self, reply: &str, stop: &[&str], is_streamed: bool) -> Value {
        self.parts_of(&self.encode(reply), stop, is_streamed)
    }

    fn parts_of(&self, reply: &[u32], stop: &[&str], is_streamed: bool) -> Value {
        let (mut sequence, mut parser) = (self.sequence(stop, None), AnswerParser::new(tools()));
        if is_streamed {
            parser.tell_early();
        }
        let mut parts = parser.push(if self.is_in_think { "<think>" } else { "" });
        for &token in reply {
            if sequence.finish().is_none() {
                parts.extend(parser.push(&sequence.accept_choice(Choice { token, logprobs: None }).unwrap().text));
            }
        }
        assert!(sequence.finish().is_some(), "{reply:?}");
        let mut joined = Vec::<(String, String)>::new();
        for part in parts.into_iter().chain(parser.finish()) {
            match (part, joined.last_mut()) {
                (Part::Arguments(more), Some((_, text))) => text.push_str(&more),
                (Part::Text(more), Some((kind, text))) if kind == "text" => text.push_str(&more),
                (Part::Thought(more), Some((kind, text))) if kind == "thought" => text.push_str(&more),
                (Part::Text(text) | Part::Arguments(text), _) => joined.push(("text".into(), text)),
                (Part::Thought(text), _) => joined.push(("thought".into(), text)),
                (Part::Begun(name), _) => joined.push((name, String::new())),
                (Part::Call { name, arguments }, _) => joined.push((name, arguments.to_string())),
            }
        }
        let part = |(kind, text): (String, String)| match kind.as_str() {
            "text" | "thought" => json!([kind, text]),
            _ => json!([kind, serde_json::from_str::<Value>(&text).unwrap()]),
        };
        joined.into_iter().map(part).collect()
    }

    #[track_caller]
    fn check(&self, reply: &str, expected: &Value) {
        for is_streamed in [false, true] {
            assert_eq!(&self.parts(reply, &[], is_streamed), expected, "{reply}");
        }
    }

    fn constrain(&self, form: &Form) -> Constraint {
        let constraint = self.model.constrain_reply(form, &self.tokens).unwrap();
        if self.is_in_think { constraint.after_reasoning() } else { constraint }
    }

    fn admits(&self, constraint: &Constraint, reply: &str) -> bool {
        let mut constraint = constraint.clone();
        let mut step =
            |token: u32| constraint.allowed().unwrap().contains(token as usize) && constraint.accept(token).is_ok();
        self.encode(reply).into_iter().all(&mut step)
    }
}

/// Pieces of a reply in one family's syntax. `reasoning` contains the thought `Hm`, and `weather` calls that tool with
/// [`arguments`].
struct Family {
    model: &'static TextModel,
    format: CallFormat,
    reasoning: &'static str,
    before_text: &'static str,
    weather: String,
    /// A `(from, to)` replacement in `weather` that appends a call of `now`.
    and_now: Option<(&'static str, &'static str)>,
}

fn arguments() -> Value {
    json!({"city": "a \"B\" {,}\né", "days": 3, "near": [{"lat": 1.5}], "unit": "C"})
}

fn families() -> Vec<Family> {
    let (city, near) = ("a \"B\" {,}\né", r#"[{"lat": 1.5}]"#);
    let as_json = format!(r#"{{"city": {}, "days": 3, "near": {near}, "unit": "C"}}"#, Value::from(city));
    let texts = [("city", city), ("days", "3"), ("near", near), ("unit", "C")];
    let each = |write: &dyn Fn(&str, &str) -> String| texts.map(|(key, value)| write(key, value)).concat();
    let glm = |line: &str| {
        let pairs = each(&|key, value| format!("<arg_key>{key}</arg_key>{line}<arg_value>{value}</arg_value>{line}"));
        format!("{line}<tool_call>weather{line}{pairs}</tool_call>")
    };
    let deepseek =
        |call| format!("<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>{call}<｜tool▁call▁end｜><｜tool▁calls▁end｜>");
    let family = |model, format, reasoning, weather, and_now| Family {
        model,
        format,
        reasoning,
        before_text: "",
        weather,
        and_now,
    };
    let families = [
        Family {
            before_text: "<|channel|>final<|message|>",
            ..family(
                &HARMONY,
                CallFormat::Harmony,
                "<|channel|>analysis<|message|>Hm<|end|><|start|>assistant",
                format!("<|channel|>commentary to=functions.weather <|constrain|>json<|message|>{as_json}<|call|>"),
                None,
            )
        },
        family(
            &GEMMA,
            CallFormat::Gemma,
            "<|channel>thought\nHm\n<channel|>",
            format!(
                "<|tool_call>call:weather{{city:<|\"|>{city}<|\"|>,days:3,near:[{{lat:1.5}}],unit:<|\"|>C<|\"|>}}<tool_call|><|tool_response>"
            ),
            Some(("<|tool_response>", "<|tool_call>call:now{}<tool_call|>")),
        ),
        family(
            &DEEPSEEK_3,
            CallFormat::DeepSeek { is_fenced: true },
            "Hm</think>",
            deepseek(format!("function<｜tool▁sep｜>weather\n```json\n{as_json}\n```")),
            Some((
                "<｜tool▁calls▁end｜>",
                "\n<｜tool▁call▁begin｜>function<｜tool▁sep｜>now\n```json\n{}\n```<｜tool▁call▁end｜><｜tool▁calls▁end｜>",
            )),
        ),
        family(
            &DEEPSEEK_31,
            CallFormat::DeepSeek { is_fenced: false },
            "Hm</think>",
            deepseek(format!("weather<｜tool▁sep｜>{as_json}")),
            Some((
                "<｜tool▁calls▁end｜>",
                "<｜tool▁call▁begin｜>now<｜tool▁sep｜>{}<｜tool▁call▁end｜><｜tool▁calls▁end｜>",
            )),
        ),
        family(
            &QWEN,
            CallFormat::Tagged,
            "Hm\n</think>",
            format!(
                "\n\n<tool_call>\n<function=weather>\n{}</function>\n</tool_call>",
                each(&|key, value| format!("<parameter={key}>\n{value}\n</parameter>\n"))
            ),
            Some(("</tool_call>", "</tool_call>\n<tool_call>\n<function=now>\n</function>\n</tool_call>")),
        ),
        family(
            &GLM_45,
            CallFormat::Keyed { has_newlines: true },
            "\n<think>Hm</think>",
            glm("\n"),
            Some(("</tool_call>", "</tool_call>\n<tool_call>now\n</tool_call>")),
        ),
        family(
            &GLM_47,
            CallFormat::Keyed { has_newlines: false },
            "Hm</think>",
            glm(""),
            Some(("</tool_call>", "</tool_call><tool_call>now</tool_call>")),
        ),
    ];
    families.into_iter().chain(blocks::families(&as_json, texts)).collect()
}

#[test]
fn every_family_reasons_and_then_writes_text_or_calls() {
    for Family { model, format, reasoning, before_text, weather, and_now } in families() {
        assert_eq!(model.chat.call_format(), format);
        let prompt = Prompt::new(model, None);
        prompt.check(&format!("{reasoning}{before_text}Sunny, é."), &json!([["thought", "Hm"], ["text", "Sunny, é."]]));
        prompt.check(&format!("{reasoning}{weather}"), &json!([["thought", "Hm"], ["weather", arguments()]]));
        if let Some((end, more)) = and_now {
            let expected = json!([["thought", "Hm"], ["text", "Wait."], ["weather", arguments()], ["now", {}]]);
            prompt.check(&format!("{reasoning}Wait.{}", weather.replace(end, more)), &expected);
        }
    }
}

#[test]
fn required_calls_have_the_format_of_the_family_and_the_schema_of_the_tool() {
    for Family { model, format, reasoning, before_text, weather, and_now } in families() {
        let prompt = Prompt::new(model, None);
        let [one, several] = [false, true].map(|several| prompt.constrain(&Form::Calls { tools: schemas(), several }));
        let reply = format!("{reasoning}{weather}");
        assert!(prompt.admits(&one, &reply), "{format:?}");
        for (right, wrong) in [("3", "30"), ("weather", "other"), ("city", "town"), ("1.5", "true"), ("C", "K")] {
            assert!(!prompt.admits(&one, &reply.replace(right, wrong)), "{format:?}: {wrong}");
        }
        assert!(!prompt.admits(&one, &reply.replace('é', &"é".repeat(40))), "{format:?}");
        assert!(!prompt.admits(&one, reasoning) && !prompt.admits(&one, &format!("{reasoning}{before_text}No.")));
        if let Some((end, more)) = and_now {
            let reply = reply.replace(end, more);
            assert!(prompt.admits(&several, &reply) && !prompt.admits(&one, &reply), "{format:?}");
        }
    }
}

#[test]
fn output_of_the_call_grammar_parses_as_a_valid_call() {
    let text = json!({"type": "string", "minLength": 2, "maxLength": 6});
    let list = json!({"type": "array", "items": {"enum": [1, "1", null]}, "minItems": 1, "maxItems": 2});
    let properties = json!({"city": text, "days": {"enum": [1, 10]}, "near": list, "unit": {"enum": ["C", null]}});
    let schema = json!({"properties": properties, "required": ["city", "near"], "additionalProperties": false});
    let form = Form::Calls { tools: vec![("weather".into(), schema)], several: false };
    let mut random = rand_chacha::ChaCha8Rng::seed_from_u64(1);
    for Family { model, reasoning, .. } in families() {
        let (prompt, tokenizer) = (Prompt::new(model, None), &model.tokenizer);
        let mut begun = prompt.constrain(&form);
        let reasoning = tokenizer.encode(reasoning, false).unwrap();
        reasoning.iter().for_each(|token| begun.accept(*token).unwrap());
        for _ in 0..8 {
            let (mut constraint, mut tokens) = (begun.clone(), reasoning.clone());
            while !tokenizer.is_eos(*tokens.last().unwrap()) {
                let allowed = constraint.allowed().unwrap();
                let allowed: Vec<_> = (0..tokenizer.vocab_size()).filter(|token| allowed.contains(*token)).collect();
                let token = allowed[random.random_range(0..allowed.len())] as u32;
                constraint.accept(token).unwrap();
                tokens.push(token);
            }
            let parts = prompt.parts_of(&tokens, &[], random.random());
            let (call, length) = (&parts[1][1], |text: &Value| text.as_str().map_or(0, |text| text.chars().count()));
            assert!(parts[1][0] == "weather" && parts[2].is_null(), "{parts}");
            assert!(
                (2..=6).contains(&length(&call["city"])) && call["near"].is_array(),
                "{parts} {:?}",
                tokenizer.decode(&tokens)
            );
        }
    }
}

#[test]
fn a_length_bounded_string_in_a_tagged_call_can_be_closed() {
    let schema = json!({"properties": {"a": {"type": "string", "minLength": 30, "maxLength": 256}}});
    let prompt = Prompt::new(&QWEN, None);
    let constraint = prompt.constrain(&Form::Calls { tools: vec![("now".into(), schema)], several: false });
    let call = |text: &str| {
        format!("</think><tool_call>\n<function=now>\n<parameter=a>\n{text}\n</parameter>\n</function>\n</tool_call>")
    };
    assert!(prompt.admits(&constraint, &call(&"a < b ".repeat(6))) && !prompt.admits(&constraint, &call("short")));
}

#[test]
fn a_string_with_a_pattern_keeps_the_syntax_of_the_family() {
    for pattern in [r#"^a "[A-Z]" .+\né$"#, r#""[A-Z]""#] {
        let mut tools = schemas();
        tools[0].1["properties"]["city"] = json!({"type": "string", "pattern": pattern});
        let form = Form::Calls { tools, several: false };
        for Family { model, format, reasoning, weather, .. } in families() {
            let prompt = Prompt::new(model, None);
            let constraint = prompt.constrain(&form);
            let admits = |call: &str| prompt.admits(&constraint, &format!("{reasoning}{call}"));
            assert!(admits(&weather) && !admits(&weather.replace("\"B", "\"b")), "{format:?}: {pattern}");
        }
    }
}

#[test]
fn harmony_with_reasoning_off_allows_no_analysis_before_the_answer() {
    let tokens = HARMONY.chat_prompt(&chat(&json!({"reasoning_effort": "none"}))).unwrap();
    let prompt = Prompt { model: &HARMONY, tokens, is_in_think: false };
    let constraint = prompt.constrain(&Form::Regex("5".into()));
    let Family { reasoning, before_text, .. } = families().remove(0);
    assert!(prompt.admits(&constraint, &format!("{before_text}5")));
    assert!(!prompt.admits(&constraint, &format!("{reasoning}{before_text}5")));
}

#[test]
fn a_schema_that_tags_cannot_enforce_is_written_as_json() {
    let in_json = "</think><tool_call>\n{\"name\": \"code\", \"arguments\": {\"id\": \"AB\"}}\n</tool_call>";
    let in_gemma = "<|tool_call>call:code{id:\"AB\"}<tool_call|>";
    for (model, reply) in [(&QWEN, in_json), (&GLM_47, in_json), (&GEMMA, in_gemma)] {
        let prompt = Prompt::new(model, None);
        let constraint = prompt.constrain(&Form::Calls { tools: schemas(), several: false });
        assert!(
            prompt.admits(&constraint, reply) && !prompt.admits(&constraint, &reply.replace("AB", "ab")),
            "{reply}"
        );
        prompt.check(reply, &json!([["code", {"id": "AB"}]]));
    }
}

#[test]
fn a_json_schema_applies_after_the_reasoning() {
    let form = Form::Json(json!({"type": "array", "items": {"type": "integer"}}));
    for Family { model, format, reasoning, before_text, .. } in families() {
        let prompt = Prompt::new(model, None);
        let constraint = prompt.constrain(&form);
        let admits = |reply: &str| prompt.admits(&constraint, reply);
        let begun = format!("{reasoning}{before_text}");
        assert!(admits(&format!("{begun}[1]")) && !admits(&format!("{begun}[true]")) && !admits(&begun), "{format:?}");
        assert!(!admits(reasoning.split_inclusive("Hm").next().unwrap()), "{format:?}");
        assert_eq!(admits(&format!("{before_text}[1]")), !prompt.is_in_think, "{format:?}");
    }
}

#[test]
fn a_prefill_continues_the_reasoning_or_follows_it() {
    for Family { model, reasoning, before_text, .. } in families() {
        let prefill = |content| Message { reasoning: Some("So".into()), ..Message::new("assistant", content) };
        let rest = format!("{}{before_text}5", &reasoning[reasoning.find("Hm").unwrap()..]);
        let prompt = Prompt::new(model, Some(&prefill("")));
        prompt.check(&rest, &json!([["thought", "Hm"], ["text", "5"]]));
        let constraint = prompt.constrain(&Form::Regex("5".into()));
        assert!(prompt.admits(&constraint, &rest) && !prompt.admits(&constraint, "5"), "{rest}");
        Prompt::new(model, Some(&prefill("It is"))).check(" sunny", &json!([["text", " sunny"]]));
    }
    let opened = |model: &TextModel, start: &str, reasoning: Option<&str>| {
        let mut text = start.to_owned();
        model.open_reply(
            &mut text,
            Some(&Message { reasoning: reasoning.map(Into::into), ..Message::new("assistant", "hi") }),
        );
        text.replace(crate::text::tokenizer::BREAK, "")
    };
    assert_eq!(opened(&QWEN, "A:", None), "A:hi");
    assert_eq!(opened(&QWEN, "A:", Some("hm")), "A:<think>\nhm\n</think>\n\nhi");
    assert_eq!(opened(&QWEN, "A:<think>\n", None), "A:<think>\n\n</think>\n\nhi");
    assert_eq!(opened(&HARMONY, "<|start|>assistant", None), "<|start|>assistant<|channel|>final<|message|>hi");
}

#[test]
fn harmony_messages_come_in_any_order() {
    let prompt = Prompt::new(&HARMONY, None);
    let message = |header: &str, body: &str| format!("{header}<|message|>{body}<|end|><|start|>assistant");
    let [analysis, commentary] = ["analysis", "commentary"].map(|name| message(&format!("<|channel|>{name}"), name));
    let call = " to=functions.now<|channel|>analysis json<|message|><|call|>";
    let expected = json!([["text", "commentary"], ["thought", "analysis"], ["now", {}]]);
    prompt.check(&format!("{commentary}{analysis}{call}"), &expected);
    prompt.check(
        &format!("{commentary}<|channel|>final<|message|>Yes<|return|>"),
        &json!([["text", "commentary\n\nYes"]]),
    );
    prompt.check("<|channel|>commentary to=functions.code<|message|>1 + 1<|call|>", &json!([["code", "1 + 1"]]));
    prompt.check("No header at all", &json!([["text", "No header at all"]]));
    prompt.check("<|channel|>anal", &json!([]));
}

#[test]
fn markers_that_a_model_spells_out_are_text() {
    let quoted = "a </think> b <|end|> c";
    let spelled = HARMONY.tokenizer.plain(quoted);
    let reply = format!("<|channel|>analysis<|message|>{spelled}<|end|><|channel|>final<|message|>{spelled}");
    Prompt::new(&HARMONY, None).check(&reply, &json!([["thought", quoted], ["text", quoted]]));
}

#[test]
fn stop_strings_apply_to_text_and_not_to_headers_or_calls() {
    let prompt = Prompt::new(&HARMONY, None);
    let stops = ["final", "\"", "think"];
    assert_eq!(prompt.parts("<|channel|>final<|message|>The final word", &stops, true), json!([["text", "The "]]));
    let Family { reasoning, weather, .. } = families().remove(0);
    let expected = json!([["thought", "Hm"], ["weather", arguments()]]);
    assert_eq!(prompt.parts(&format!("{reasoning}{weather}"), &stops, true), expected);
}

#[test]
fn gemma_arguments_may_be_loosely_written() {
    let reply = r#"<|tool_call>call:now{ a b: [None, true, -1e3,], "c\"":{<|"|>d<|"|>:x y},e:{},}<tool_call|>"#;
    let expected = json!([["now", {"a b": [null, true, -1e3], "c\"": {"d": "x y"}, "e": {}}]]);
    let prompt = Prompt::new(&GEMMA, None);
    prompt.check(reply, &expected);
    prompt.check("<|tool_call>call:now{a:True}<tool_call|>", &json!([["now", {"a": true}]]));
    let voided = json!([["now", {"a": {"error": crate::text::answer::MALFORMED_CALL}}]]);
    for end in ["", gemma::CLOSE_CALL, gemma::CLOSE_TURN] {
        for rest in [",b:2}", " b:2}", "},b:2}"] {
            prompt.check(&format!("<|tool_call>call:now{{a:1}}{rest}{end}"), &voided);
        }
        for rest in [" Next: wait, then go", ", then I wait"] {
            prompt.check(&format!("<|tool_call>call:now{{a:1}}{rest}{end}"), &json!([["now", {"a": 1}]]));
        }
    }
    for text in ["call", "call: me", "call:now{a:1} is a call"] {
        prompt.check(text, &json!([["text", text]]));
    }
}

#[test]
fn a_gemma_call_without_its_opening_marker_needs_its_closing_marker() {
    let prompt = Prompt::new(&GEMMA, None);
    let call = |city: &str| format!("call:weather{{city:{0}{city}{0}}}", gemma::QUOTE);
    let example = call("Oslo");
    let shown = |reply: &str| reply.replace(gemma::QUOTE, "");
    for prose in [format!("Use `{example}` to see it."), example.replace('}', " and so on"), example.clone()] {
        for end in ["", gemma::CLOSE_TURN] {
            prompt.check(&format!("{prose}{end}"), &json!([["text", shown(&prose)]]));
        }
    }
    let prose = format!("{example} is one way.");
    prompt.check(&format!("{prose}<tool_call|>"), &json!([["text", shown(&prose)]]));
    let city = "} and so on ".repeat(100);
    for open in ["", gemma::OPEN_CALL] {
        let reply = format!("{prose}\n{open}{}<tool_call|>", call(&city));
        prompt.check(&reply, &json!([["text", shown(&prose)], ["weather", {"city": city}]]));
    }
}

#[test]
fn glm_values_may_contain_tags_and_invalid_calls_stay_text() {
    let prompt = Prompt::new(&GLM_47, None);
    let city = "\n5 </tool_call> </arg_value> 6\n";
    let call = format!("<tool_call>weather<arg_key>city</arg_key><arg_value>{city}</arg_value></tool_call>");
    prompt.check(&format!("</think>{call}"), &json!([["weather", {"city": city}]]));
    for text in ["<tool_call>and then</tool_call>", "<tool_call>weather is called so</tool_call>"] {
        prompt.check(&format!("</think>{text}"), &json!([["text", text]]));
    }
}

#[test]
fn content_never_becomes_a_marker() {
    for Family { model, format, .. } in families() {
        let names = model.tokenizer.markers().map_or(&TAGS[4..], |markers| markers.markup.markers());
        let added = |content: &str| {
            let call = ToolCall { id: "1".into(), name: "now".into(), arguments: json!({ content: content }) };
            let mut chat = chat(&json!({}));
            chat.tools[0]["function"]["description"] = content.into();
            chat.messages.push(Message { calls: vec![call], ..Message::new("assistant", content) });
            chat.messages.extend(["tool", "user"].map(|role| Message::new(role, content)));
            model.chat_prompt(&chat).unwrap().into_iter().filter(|token| *token >= 4096).collect::<Vec<_>>()
        };
        assert_eq!(added(&format!("{}<｜User｜>", names.concat())), added("Hi"), "{format:?}");
    }
}

#[test]
fn the_reasoning_effort_reaches_each_template() {
    let end = |model: &TextModel, variables: Value| {
        model.render(&chat(&variables)).unwrap().rsplit_once(';').unwrap().1.to_owned()
    };
    let effort = |effort: &str| json!({"reasoning_effort": effort});
    assert_eq!(end(&HARMONY, effort("minimal")), "low<|start|>assistant");
    assert_eq!(end(&HARMONY, effort("xhigh")), "high<|start|>assistant");
    for off in [effort("none"), json!({"enable_thinking": false})] {
        assert_eq!(
            end(&HARMONY, off.clone()),
            "low<|start|>assistant<|channel|>analysis<|message|><|end|><|start|>assistant"
        );
        assert_eq!(end(&GEMMA, off), "<|channel>thought\n<channel|>");
    }
    assert_eq!([end(&GEMMA, json!({})), end(&GEMMA, effort("low"))], ["<|channel>thought\n<channel|>", ""]);
    assert_eq!(end(&DEEPSEEK_31, json!({"enable_thinking": true})), "<｜User｜><think>");
    assert_eq!(end(&DEEPSEEK_31, json!({})), "<｜User｜>");
}

#[test]
fn deepseek_is_shown_tools_and_earlier_calls_in_its_own_format() {
    let mut chat = chat(&json!({}));
    let call = ToolCall { id: "1".into(), name: "now".into(), arguments: json!({"a": 1}) };
    chat.messages
        .extend([Message { calls: vec![call], ..Message::new("assistant", "") }, Message::new("tool", "noon")]);
    for (model, call) in [
        (&DEEPSEEK_3, "<｜tool▁call▁begin｜>function<｜tool▁sep｜>now\n```json\n{\"a\": 1}\n```<｜tool▁call▁end｜>"),
        (&DEEPSEEK_31, "<｜tool▁call▁begin｜>now<｜tool▁sep｜>{\"a\": 1}<｜tool▁call▁end｜>"),
    ] {
        let prompt = model.render(&chat).unwrap();
        assert!([call, "### weather\n", "tool: noon"].iter().all(|part| prompt.contains(part)), "{prompt}");
        assert!(!prompt.contains("<tool_call>"), "{prompt}");
    }
}
