//! Texts that constraints accept and reject, on the fixture's vocabulary.

use std::sync::LazyLock;

use serde_json::json;

use super::*;
use crate::text::tokenizer::tests::fixture;

static FIXTURE: LazyLock<(Arc<Tokenizer>, Grammars)> = LazyLock::new(|| {
    let tokenizer = fixture();
    let grammars = Grammars::new(&tokenizer).unwrap();
    (tokenizer, grammars)
});

pub(super) fn grammars() -> &'static Grammars {
    &FIXTURE.1
}

/// Whether `form` allows each token of `text` in turn, followed by EOS.
fn can_be(form: &Form, text: &str) -> bool {
    admits(&grammars().constrain(form).unwrap(), text)
}

pub(super) fn admits(constraint: &Constraint, text: &str) -> bool {
    let (tokenizer, mut constraint) = (&FIXTURE.0, constraint.clone());
    let end = tokenizer.eos_tokens().next().unwrap();
    for token in tokenizer.encode(text, false).unwrap().into_iter().chain([end]) {
        let mut scores = vec![0.0; tokenizer.vocab_size()];
        constraint.allowed().unwrap().apply(&mut scores);
        if scores[token as usize] != 0.0 {
            return false;
        }
        constraint.accept(token).unwrap();
    }
    true
}

#[test]
fn json_output_matches_its_schema() {
    let schema = json!({"type": "object", "properties": {"city": {"type": "string"}, "at": {"enum": ["noon", 5]}},
        "required": ["city"], "additionalProperties": false});
    let form = Form::Json(schema);
    for (text, fits) in [
        (r#"{"city": "Paris"}"#, true),
        (r#"{"city": "Zürich", "at": 5}"#, true),
        (r#"{"at": 5}"#, false),
        (r#"{"city": 5}"#, false),
        (r#"{"city": "Paris""#, false),
        (r#"{"city": "Paris"} "#, false),
        ("Paris", false),
    ] {
        assert_eq!(can_be(&form, text), fits, "{text}");
    }
    let any = Form::Json(json!({"type": "object"}));
    assert!(can_be(&any, r#"{"a": [1, {"b": null}]}"#) && !can_be(&any, "[1]"));
}

#[test]
fn regexes_choices_and_grammars_are_enforced() {
    let regex = Form::Regex("(yes|no)[.!]?".into());
    assert!(can_be(&regex, "yes") && can_be(&regex, "no!") && !can_be(&regex, "yess"));
    let lark = Form::Lark("start: \"a\" start | \"b\"".into());
    assert!(can_be(&lark, "aaab") && !can_be(&lark, "aaa"));
}

#[test]
fn calls_name_a_tool_and_have_its_arguments() {
    let city = json!({"type": "object", "properties": {"city": {"$ref": "#/$defs/city"}}, "required": ["city"],
        "additionalProperties": false, "$defs": {"city": {"type": "string"}}});
    let tools = vec![("weather".to_owned(), city), ("now".to_owned(), json!({"type": "object", "properties": {}}))];
    let call = |body: &str| format!("<tool_call>\n{body}\n</tool_call>");
    let weather = call(r#"{"name": "weather", "arguments": {"city": "Paris"}}"#);
    let now = call(r#"{"name": "now", "arguments": {}}"#);
    let form = |several| Form::Calls { tools: tools.clone(), several };
    assert!(can_be(&form(false), &weather) && can_be(&form(false), &now));
    assert!(can_be(&form(true), &format!("{weather}\n{now}")) && !can_be(&form(false), &format!("{weather}\n{now}")));
    for other in [r#"{"name": "then", "arguments": {}}"#, r#"{"name": "weather", "arguments": {}}"#, ""] {
        assert!(!can_be(&form(true), &call(other)), "{other}");
    }
    assert!(!can_be(&form(true), "Sunny."));
}

#[test]
fn invalid_forms_are_refused() {
    let error = |form: Form| grammars().constrain(&form).err().unwrap().to_string();
    let tools = vec![("now".to_owned(), json!({"type": "clock"}))];
    assert_eq!(error(Form::Calls { tools, several: false }), "tool `now`: Invalid type: clock");
    assert!(!error(Form::Regex("(".into())).is_empty());
    assert!(!error(Form::Lark("start: nothing".into())).is_empty());
    assert!(!error(Form::Json(json!(5))).is_empty());
}

#[test]
fn an_unsatisfiable_form_is_reported() {
    let mut constraint = grammars().constrain(&Form::Json(json!({"$ref": "#"}))).unwrap();
    assert_eq!(constraint.allowed().unwrap_err().to_string(), "no text matches it");
}

#[test]
fn a_huge_grammar_fails_without_crashing_the_process() {
    let rules = |count: usize| {
        let each = (0..count).map(|rule| format!("r{rule}: r{}\n", rule + 1)).collect::<String>();
        Form::Lark(format!("start: r0\n{each}r{count}: \"a\"\n"))
    };
    // Each rule refers to the next, in a chain too deep for a stack of the default size.
    let _ = grammars().constrain(&rules(15_000));
    let error = grammars().constrain(&rules(50_000)).err().unwrap().to_string();
    assert!(error.contains("bytes"), "{error}");
}

#[test]
fn arguments_are_an_object_without_a_schema() {
    let form = Form::Calls { tools: vec![("now".to_owned(), json!({}))], several: false };
    let call = |arguments| format!("<tool_call>\n{{\"name\": \"now\", \"arguments\": {arguments}}}\n</tool_call>");
    assert!(can_be(&form, &call("{}")) && !can_be(&form, &call("5")));
}

#[test]
fn no_form_ends_inside_the_reasoning() {
    let call = "<tool_call>\n{\"name\": \"now\", \"arguments\": {}}\n</tool_call>";
    for (form, content) in [
        (Form::Json(json!({"type": "object"})), "{}"),
        (Form::Regex("yes|no".into()), "yes"),
        (Form::choice(["yes", "no\u{7f}"]), "no\u{7f}"),
        (Form::Lark("root ::= \"yes\"".into()), "yes"),
        (Form::Calls { tools: vec![("now".to_owned(), json!({"type": "object"}))], several: false }, call),
    ] {
        let mut constraint = grammars().constrain(&form).unwrap().after_reasoning();
        for token in FIXTURE.0.encode("Hm, </thin <|im_start|>or</think>", false).unwrap() {
            assert!(constraint.is_reasoning() && !admits(&constraint, ""), "{form:?}");
            assert!(constraint.allowed().unwrap().contains(token as usize));
            constraint.accept(token).unwrap();
        }
        assert!(!constraint.is_reasoning());
        assert!(admits(&constraint, content) && !admits(&constraint, "") && !admits(&constraint, "maybe"), "{form:?}");
    }
}

#[test]
fn no_token_carries_content_past_the_end_of_the_reasoning() {
    let mut file: Value = serde_json::from_str(include_str!("../../../fixture/tokenizer.json")).unwrap();
    let added = [">Sure", ">\n\n", "</think>."];
    for (index, content) in added.into_iter().enumerate() {
        let token = json!({"id": 4096 + index, "content": content, "special": false, "single_word": false,
            "lstrip": false, "rstrip": false, "normalized": false});
        file["added_tokens"].as_array_mut().unwrap().push(token);
    }
    let tokenizer = Tokenizer::from_bytes(file.to_string().as_bytes(), None).unwrap().with_eos_tokens([2]);
    let form = Form::Regex("yes".into());
    let mut constraint = Grammars::new(&tokenizer).unwrap().constrain(&form).unwrap().after_reasoning();
    let allowed =
        |constraint: &mut Constraint| [4096, 4097, 4098].map(|token| constraint.allowed().unwrap().contains(token));
    assert_eq!(allowed(&mut constraint), [true, true, false]);
    tokenizer.encode("So</think", false).unwrap().into_iter().for_each(|token| constraint.accept(token).unwrap());
    assert_eq!(allowed(&mut constraint), [false, true, false]);
    constraint.accept(4097).unwrap();
    assert!(admits(&constraint, "yes"));
}

#[test]
fn a_reply_may_open_think_only_if_its_grammar_allows_reasoning() {
    let any = Form::Regex("(?s).*".into());
    assert!(can_be(&any, "<thin> and <think>") && !can_be(&any, "<think>Hm") && !can_be(&any, "\n<think>a</think>b"));
    let own = Form::Regex("(?s)(<think>)?.*".into());
    assert!(can_be(&own, "<think>a</think>b") && can_be(&own, "b") && !can_be(&own, "<think>Hm"));
    assert!(can_be(&Form::choice(["<think>Hm"]), "<think>Hm"), "the only choice is allowed even with an unclosed tag");
}

#[test]
fn an_object_may_have_hundreds_of_optional_properties() {
    let form = |count: usize| {
        let each = (0..count).map(|index| (format!("p{index}"), json!({"type": "null"})));
        Form::Json(
            json!({"type": "object", "properties": Value::Object(each.collect()), "additionalProperties": false}),
        )
    };
    assert!(can_be(&form(OPTIONAL_PROPERTIES_MAX), r#"{"p1": null, "p999": null}"#));
    let error = grammars().constrain(&form(OPTIONAL_PROPERTIES_MAX + 1)).err().unwrap().to_string();
    assert_eq!(error, "`properties` in the schema has more than 1000 optional properties, which is the limit");
}

#[test]
fn arguments_may_have_the_bounds_of_int64() {
    for number in [
        json!({"type": "integer", "minimum": i64::MIN, "maximum": i64::MAX}),
        json!({"type": "integer", "format": "int64"}),
    ] {
        let schema = json!({"type": "object", "properties": {"n": number}});
        let form = Form::Calls { tools: vec![("f".to_owned(), schema)], several: false };
        let call = |n| format!("<tool_call>\n{{\"name\": \"f\", \"arguments\": {{\"n\": {n}}}}}\n</tool_call>");
        assert!(can_be(&form, &call("-9007199254740993")) && !can_be(&form, &call("9223372036854775808")));
    }
}

#[test]
fn every_form_supports_thousands_of_alternatives() {
    let labels = |count: usize| (0..count).map(|index| format!("c{index}")).collect::<Vec<_>>();
    let choice = |count| Form::choice(labels(count).iter().map(String::as_str));
    let quoted = labels(2100).iter().map(|label| lark_string(label)).collect::<Vec<_>>().join(" | ");
    let tools = labels(4096).into_iter().map(|name| (name, json!({}))).collect();
    for (form, reply) in [
        (choice(24_000), "c2099"),
        (Form::Regex(labels(24_000).join("|")), "c2099"),
        (Form::Json(json!({"enum": labels(24_000)})), "\"c2099\""),
        (Form::Lark(format!("start: label \".\"\nlabel: {quoted}")), "c2099."),
        (Form::Calls { tools, several: false }, "<tool_call>\n{\"name\": \"c2099\", \"arguments\": {}}\n</tool_call>"),
    ] {
        let constraint = grammars().constrain(&form).expect(reply);
        assert!(admits(&constraint, reply) && !admits(&constraint, &reply.replace("2099", "99999")), "{reply}");
    }
    let odd = ["", "a", "ab", "\" | \"", "start:"];
    assert!(odd.iter().all(|text| can_be(&Form::choice(odd), text)));
    let error = choice(30_000).check_size().unwrap_err().to_string();
    assert!(error.starts_with("its 30000 choices have ") && error.ends_with("the limit is 262144"), "{error}");
}

#[test]
fn a_limit_of_the_parser_is_explained() {
    let form = Form::Lark(format!("start: {}\na: \"x\"", "a? ".repeat(70_000)));
    let error = grammars().constrain(&form).err().unwrap().to_string();
    assert_eq!(error, "it needs more than 65,000 grammar symbols; send fewer tools, properties or rules");
}
