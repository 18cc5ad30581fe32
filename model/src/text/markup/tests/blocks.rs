//! Tests Kimi, MiniMax-M2, and DeepSeek-V3.2 and V4. These models reason between `<think>` tags, and then write all
//! their tool calls in one block.

use super::*;
use crate::text::markup::dsml::Version::{V3_2, V4};
use crate::text::model::tests::published;

static KIMI_25: LazyLock<TextModel> =
    LazyLock::new(|| kimi("{{ tools_ts_str }}<|im_middle|><think>{{ '</think>' if thinking is false }}"));
static KIMI_THINKING: LazyLock<TextModel> = LazyLock::new(|| kimi("<think></think>assistant<|im_middle|>"));
static MINIMAX: LazyLock<TextModel> = LazyLock::new(|| {
    let call = "<minimax:tool_call>\n<invoke name=\"{{ f.name }}\">{{ f.arguments }}";
    model(&[], &[Markup::MiniMax.markers(), &TAGS[..2]].concat(), [LIST, call, "{{ '<think>\n' }}"])
});
static DEEPSEEK_32: LazyLock<TextModel> = LazyLock::new(|| without_template(V3_2));
static DEEPSEEK_4: LazyLock<TextModel> = LazyLock::new(|| without_template(V4));

fn without_template(version: dsml::Version) -> TextModel {
    let roles = ["<｜User｜>", "<｜Assistant｜>", "<｜end▁of▁sentence｜>"];
    with_template(
        &[],
        &[Markup::DeepSeek.markers(), Markup::Dsml(version).markers(), &TAGS[..2], &roles].concat(),
        None,
    )
}

fn kimi(end: &str) -> TextModel {
    let call = "{{ c.id }}<|tool_call_argument_begin|>{{ f.arguments | tojson }}";
    let end = format!("{{{{ messages | map(attribute='tool_call_id') | select | join(',') }}}};{end}");
    model(&["<|im_middle|>"], &[Markup::Kimi.markers(), &TAGS[..2]].concat(), [LIST, call, &end])
}

/// Puts DeepSeek's control token at each `@`.
fn dsml(text: &str) -> String {
    text.replace('@', dsml::PREFIX)
}

fn in_dsml(tool: &str, body: &str) -> String {
    dsml(&format!("\n\n<@tool_calls>\n<@invoke name=\"{tool}\">\n{body}\n</@invoke>\n</@tool_calls>"))
}

fn dsml_parameter(name: &str, is_string: bool, value: &str) -> String {
    format!("<@parameter name=\"{name}\" string=\"{is_string}\">{value}</@parameter>")
}

fn in_minimax(tool: &str, body: &str) -> String {
    format!("\n<minimax:tool_call>\n<invoke name=\"{tool}\">\n{body}\n</invoke>\n</minimax:tool_call>")
}

fn in_kimi(id: &str, json: &str) -> String {
    use kimi::*;
    [OPEN_CALLS, OPEN_CALL, id, SEPARATOR, json, CLOSE_CALL, CLOSE_CALLS].concat()
}

/// `json` and `texts` are the same arguments, as a JSON object and as name-value pairs.
pub(super) fn families(json: &str, texts: [(&str, &str); 4]) -> [Family; 5] {
    let family = |model, format, reasoning, weather, end, more| Family {
        model,
        format,
        reasoning,
        before_text: "",
        weather,
        and_now: Some((end, more)),
    };
    let kimi = |model, reasoning| {
        let now = "<|tool_call_begin|>functions.now:12<|tool_call_argument_begin|>{}<|tool_call_end|><|tool_calls_section_end|>";
        family(model, CallFormat::Kimi, reasoning, in_kimi("functions.weather:0", json), kimi::CLOSE_CALLS, now)
    };
    let untyped = texts.map(|(key, value)| format!("<parameter name=\"{key}\">{value}</parameter>")).join("\n");
    let typed = texts.map(|(key, value)| dsml_parameter(key, ["city", "unit"].contains(&key), value)).join("\n");
    [
        kimi(&*KIMI_25, "Hm</think>"),
        kimi(&*KIMI_THINKING, "<think>Hm</think>"),
        family(
            &*MINIMAX,
            CallFormat::MiniMax,
            "Hm\n</think>",
            in_minimax("weather", &untyped),
            minimax::CLOSE_CALLS,
            "<invoke name=\"now\">\n</invoke>\n</minimax:tool_call>",
        ),
        family(
            &*DEEPSEEK_32,
            CallFormat::Dsml(V3_2),
            "Hm</think>",
            in_dsml("weather", &typed).replace("tool_calls", "function_calls"),
            "</｜DSML｜function_calls>",
            "<｜DSML｜invoke name=\"now\">\n\n</｜DSML｜invoke>\n</｜DSML｜function_calls>",
        ),
        family(
            &*DEEPSEEK_4,
            CallFormat::Dsml(V4),
            "Hm</think>",
            in_dsml("weather", &typed),
            "</｜DSML｜tool_calls>",
            "<｜DSML｜invoke name=\"now\">\n\n</｜DSML｜invoke>\n</｜DSML｜tool_calls>",
        ),
    ]
}

#[test]
fn tags_in_prose_stay_text_in_every_family() {
    let blocks = [in_minimax("now", ""), in_dsml("now", ""), in_kimi("functions.now:0", "{}")].concat();
    let prose = format!("Use <invoke name=\"now\">\n<parameter name=\"a\">1</parameter>\n</invoke> or {blocks} if a <");
    for Family { model, reasoning, before_text, .. } in super::families() {
        let reply = format!("{reasoning}{before_text}{}", model.tokenizer.plain(&prose));
        Prompt::new(model, None).check(&reply, &json!([["thought", "Hm"], ["text", prose]]));
    }
}

#[test]
fn a_block_without_a_call_is_returned_as_text() {
    let cases = [
        (&MINIMAX, in_minimax("now", "<parameter name=\"a\">b</parameter>")),
        (&DEEPSEEK_4, in_dsml("now", &dsml_parameter("a", true, "b"))),
    ];
    for (model, block) in cases {
        let prompt = Prompt::new(model, None);
        let open = block.trim().lines().next().unwrap();
        let call = json!(["now", {"a": "b"}]);
        let end = block.find("invoke>").unwrap() + "invoke>".len();
        prompt.check(&format!("</think>{}", &block[..end]), &json!([call]));
        prompt.check(&format!("</think>{open}"), &json!([["text", open]]));
        let text = format!("Write {open} first.");
        prompt.check(&format!("</think>{text}{block}Done."), &json!([["text", text], call, ["text", "Done."]]));
    }
}

#[test]
fn a_malformed_deepseek_call_does_not_merge_its_parameters() {
    let [a, b] = ["a", "b"].map(|name| dsml_parameter(name, true, "x"));
    let voided = json!([["now", {"a": {"error": crate::text::answer::MALFORMED_CALL}}]]);
    Prompt::new(&DEEPSEEK_4, None).check(&format!("</think>{}", in_dsml("now", &format!("{a},{b}"))), &voided);
}

#[test]
fn values_keep_their_white_space_tags_and_types() {
    let city = "\n </parameter>, </invoke></tool_call></minimax:tool_call></think>\n";
    let body = |city| format!("<parameter name=\"city\">{city}</parameter><parameter name=\"days\">5</parameter>");
    for city in [city, "5", ""] {
        let expected = json!([["weather", {"city": city, "days": 5}]]);
        Prompt::new(&MINIMAX, None).check(&format!("</think>{}", in_minimax("weather", &body(city))), &expected);
    }
    let spelled = dsml("</@parameter>\n</@invoke>");
    let plain = DEEPSEEK_4.tokenizer.plain(&spelled);
    let values = [
        ("a", true, city),
        ("b", true, "5"),
        ("c", true, ""),
        ("c", false, "5"),
        ("d", false, "x y"),
        ("e", true, &plain),
    ];
    let body = values.map(|(name, is_string, value)| dsml_parameter(name, is_string, value)).concat();
    let expected = json!([["now", {"a": city, "b": "5", "c": 5, "d": "x y", "e": spelled}]]);
    Prompt::new(&DEEPSEEK_4, None).check(&format!("</think>{}", in_dsml("now", &body)), &expected);
}

#[test]
fn required_calls_use_json_where_tags_cannot_enforce_the_schema() {
    let cases = [
        (&MINIMAX, in_minimax("code", r#"{"id": "AB"}"#), "code", "\"ab\""),
        (&DEEPSEEK_4, in_dsml("code", &dsml_parameter("id", false, "\"AB\"")), "code", "\"ab\""),
        (&DEEPSEEK_4, in_dsml("now", r#"{"id": "AB"}"#), "now", "AB"),
    ];
    for (model, block, tool, wrong) in cases {
        let (prompt, reply) = (Prompt::new(model, None), format!("</think>{block}"));
        let constraint = prompt.constrain(&Form::Calls { tools: schemas(), several: false });
        assert!(prompt.admits(&constraint, &reply), "{reply}");
        assert!(!prompt.admits(&constraint, &reply.replace("\"AB\"", wrong)), "{reply}");
        prompt.check(&reply, &json!([[tool, {"id": "AB"}]]));
    }
}

#[test]
fn a_call_ends_the_reasoning_of_kimi_and_deepseek_unless_the_reply_is_constrained() {
    let (kimi, dsml) = (in_kimi(" now:7 ", "{}"), in_dsml("now", ""));
    for (model, open, block) in [(&KIMI_25, "", &kimi), (&KIMI_THINKING, "<think>", &kimi), (&DEEPSEEK_4, "", &dsml)] {
        let prompt = Prompt::new(model, None);
        for end in ["", "</think>"] {
            prompt.check(&format!("{open}Hm{block}{end}"), &json!([["thought", "Hm"], ["now", {}]]));
        }
        let constraint = prompt.constrain(&Form::Regex("5".into()));
        assert!(prompt.admits(&constraint, &format!("{open}Hm</think>5")));
        assert!(!prompt.admits(&constraint, &format!("{open}Hm{block}</think>5")));
    }
    let draft = format!("Hm{}", in_minimax("now", ""));
    Prompt::new(&MINIMAX, None).check(&format!("{draft}</think>No"), &json!([["thought", draft], ["text", "No"]]));
}

fn calling(calls: &[(&str, &str)]) -> Message {
    let call = |(id, name): &(&str, &str)| ToolCall { id: (*id).into(), name: (*name).into(), arguments: json!({}) };
    Message { calls: calls.iter().map(call).collect(), ..Message::new("assistant", "") }
}

fn result(id: Option<&str>, text: &str) -> Message {
    Message { call_id: id.map(Into::into), ..Message::new("tool", text) }
}

#[test]
fn results_follow_the_order_of_their_calls_and_kimi_gets_its_own_ids() {
    let mut chat = chat(&json!({}));
    chat.messages.extend([calling(&[("a", "now"), ("b", "code")]), result(Some("b"), "%2"), result(Some("a"), "%1")]);
    chat.messages.extend([calling(&[("a", "code"), ("a", "now")]), result(None, "%4"), result(Some("a"), "%3")]);
    chat.messages.push(result(Some("other"), "%5"));
    for (model, order) in [(&KIMI_25, "12345"), (&MINIMAX, "12345"), (&DEEPSEEK_4, "12345"), (&QWEN, "21435")] {
        let prompt = model.render(&chat).unwrap();
        assert_eq!(prompt.split('%').skip(1).map(|text| &text[..1]).collect::<String>(), order);
    }
    let prompt = KIMI_25.render(&chat).unwrap();
    let ids = ["functions.now:0", "functions.code:1", "functions.code:2", "functions.now:3"];
    assert!(ids.iter().all(|id| prompt.contains(&format!("{id}{}", kimi::SEPARATOR))), "{prompt}");
    assert!(prompt.contains(&format!(";{},other;", ids.join(","))), "{prompt}");
}

#[test]
fn kimi_is_shown_tools_in_typescript_where_that_can_express_them() {
    let mut chat = chat(&json!({}));
    chat.tools.truncate(2);
    chat.tools[1]["function"]["description"] = "The time.\n\nLocal.".into();
    let expected = ";# Tools\n\n## functions\nnamespace functions {\ninterface place {\n  lat: number\n}\n\
        type weather = (_: {\n  // maxLength: 40, minLength: 2\n  city: string,\n  // maximum: 9\n  days?: number,\n  \
        // maxItems: 2\n  near?: Array<place>,\n  unit?: \"C\" | \"F\" | null\n}) => any;\n\
        // The time.\n\n// Local.\ntype now = (_: {}) => any;\n}\n<|im_middle|><think>";
    let prompt = KIMI_25.render(&chat).unwrap();
    assert!(prompt.ends_with(expected), "{prompt}");
    for item in [json!({"not": {}}), json!({"type": "|im_end|"}), json!({"$ref": "#/$defs/|im_end|"})] {
        let properties = json!({"a": {"type": "array", "items": item}});
        chat.tools[1]["function"]["parameters"] = json!({"properties": properties, "$defs": {"|im_end|": {}}});
        assert!(KIMI_25.render(&chat).unwrap().ends_with(";<|im_middle|><think>"), "{item}");
    }
}

#[test]
fn each_model_uses_its_own_reasoning_switch() {
    let variables = [json!({}), json!({"reasoning_effort": "low"}), json!({"enable_thinking": false})];
    for (model, ends) in [
        (&*KIMI_25, ["|><think>", "|><think>", "|><think></think>"]),
        (&*KIMI_THINKING, ["|>", "|>", "|><think></think>"]),
        (&kimi("<|im_middle|>"), ["|>"; 3]),
        (&*MINIMAX, [";<think>\n", ";<think>\n", ";<think>\n\n</think>\n\n"]),
        (&*DEEPSEEK_32, ["｜></think>", "｜><think>", "｜></think>"]),
        (&*DEEPSEEK_4, ["｜></think>", "｜><think>", "｜></think>"]),
    ] {
        for (variables, end) in variables.iter().zip(ends) {
            assert!(model.render(&chat(variables)).unwrap().ends_with(end), "{variables}: {end}");
        }
    }
    let is_urged = |effort| DEEPSEEK_4.render(&chat(&json!({"reasoning_effort": effort}))).unwrap().contains("Effort:");
    assert_eq!(["high", "xhigh", "max"].map(is_urged), [false, true, true]);
}

#[test]
fn deepseek_v4_chats_without_a_template_of_its_own() {
    let mut call = Message { reasoning: Some("Hm".into()), ..calling(&[("a", "now")]) };
    call.calls[0].arguments = "cut off".into();
    let system = |text| Message::new("system", text);
    let messages = vec![system("S"), Message::user("U"), call, result(Some("a"), "R"), system("T"), Message::user("V")];
    let block = in_dsml("now", &dsml_parameter("arguments", true, "cut off"));
    let turns = |reasoning: &str, end: &str| {
        format!(
            "<｜User｜>U<｜Assistant｜>{reasoning}</think>{block}<｜end▁of▁sentence｜>\
             <｜User｜><tool_result>R</tool_result>\n\nT\n\nV<｜Assistant｜>{end}"
        )
    };
    let start = "<｜begin▁of▁sentence｜>S";
    assert_eq!(DEEPSEEK_4.render(&messages.clone().into()).unwrap(), format!("{start}{}", turns("", "</think>")));
    let mut chat = Conversation { messages, ..chat(&json!({"enable_thinking": true})) };
    assert!(DEEPSEEK_4.render(&chat).unwrap().ends_with(&turns("<think>Hm", "<think>")));
    chat.tools.clear();
    assert_eq!(DEEPSEEK_4.render(&chat).unwrap(), format!("{start}{}", turns("", "<think>")));
    assert_eq!(with_template(&[], Markup::Dsml(V4).markers(), Some("own")).render(&chat).unwrap(), "own");
}

#[test]
fn deepseek_v3_2_keeps_results_in_its_own_turn_and_reasoning_until_the_next_user_message() {
    let call = Message { reasoning: Some("Hm".into()), ..calling(&[("a", "now"), ("b", "code")]) };
    let mut chat = chat(&json!({"reasoning_effort": "max"}));
    chat.messages.extend([call, result(Some("b"), "2"), result(Some("a"), "1")]);
    let check = |chat: &Conversation, reasoning: &str, end: &str| {
        let turns = dsml(&format!(
            "}}\n</functions>\n<｜User｜>Hi<｜Assistant｜>{reasoning}</think>\n\n<@function_calls>\n\
             <@invoke name=\"now\">\n\n</@invoke>\n<@invoke name=\"code\">\n\n</@invoke>\n</@function_calls>\
             <｜end▁of▁sentence｜>\n\n<function_results>\n<result>1</result>\n<result>2</result>\n\
             </function_results>\n\n{end}"
        ));
        let prompt = DEEPSEEK_32.render(chat).unwrap();
        assert!(prompt.starts_with("<｜begin▁of▁sentence｜>\n\n## Tools") && prompt.ends_with(&turns), "{prompt}");
    };
    check(&chat, "<think>Hm", "<think>");
    chat.messages.push(Message::user("U"));
    check(&chat, "", "</think><｜User｜>U<｜Assistant｜><think>");
    chat.messages.insert(4, Message::new("assistant", "A"));
    check(&chat, "", "</think>A<｜end▁of▁sentence｜><｜User｜>U<｜Assistant｜><think>");
}

#[test]
fn deepseek_v3_2_can_call_tools_with_the_template_of_v3_1() {
    let markers = [Markup::DeepSeek.markers(), Markup::Dsml(V3_2).markers()].concat();
    let model = model(&[], &markers, ["", "{{ f.name + '<｜tool▁sep｜>' + f.arguments }}", ""]);
    assert!(model.render(&chat(&json!({}))).unwrap().contains("<tool_call>"));
    let prompt = Prompt::new(Box::leak(model.into()), None);
    prompt.check("<tool_call>\n{\"name\": \"now\", \"arguments\": {}}\n</tool_call>", &json!([["now", {}]]));
    prompt.check(&in_dsml("now", "").replace("tool_calls", "function_calls"), &json!([["now", {}]]));
}

/// Renders an assistant turn with two tool calls through each published template. That text must parse as the same
/// calls, and must satisfy the grammar for required calls.
#[test]
#[ignore = "needs published tokenizers and templates; see model/scripts/text_references.py"]
fn published_models_read_their_own_calls() {
    for (dir, model) in published() {
        let prompt = Prompt::new(Box::leak(model.into()), None);
        let mut chat = chat(&json!({"reasoning_effort": "high"}));
        let start = prompt.model.render(&chat).unwrap();
        let mut turn = Message { reasoning: Some("Hm".into()), ..calling(&[("a", "weather"), ("b", "now")]) };
        turn.calls[0].arguments = arguments();
        chat.messages.extend([turn, result(Some("a"), "1"), result(Some("b"), "2")]);
        let whole = prompt.model.render(&chat).unwrap();
        let reply = whole.strip_prefix(&start).unwrap();
        println!("{}: {:?} {reply:?}", dir.display(), prompt.model.chat.call_format());
        let tokenizer = &prompt.model.tokenizer;
        let reply =
            &reply[..tokenizer.eos_tokens().filter_map(|end| reply.find(&tokenizer.token_text(end))).min().unwrap()];
        let thought = reply.contains("Hm").then(|| json!(["thought", "Hm"]));
        prompt
            .check(reply, &thought.into_iter().chain([json!(["weather", arguments()]), json!(["now", {}])]).collect());
        assert!(prompt.admits(&prompt.constrain(&Form::Calls { tools: schemas(), several: true }), reply));
    }
}
