//! Tests the formats whose reasoning is between two control tokens of their own.

use super::*;

static MISTRAL: LazyLock<TextModel> = LazyLock::new(|| {
    model(Markup::Mistral.markers(), &[], [LIST, "[TOOL_CALLS]{{ f.name }}[ARGS]{{ f.arguments | tojson }}", ""])
});

#[test]
fn mistrals_reasoning_and_calls_are_read() {
    let prompt = Prompt::new(&MISTRAL, None);
    prompt.check("[THINK]Hm[/THINK]Yes", &json!([["thought", "Hm"], ["text", "Yes"]]));
    let calls = r#"[THINK]Hm[/THINK][TOOL_CALLS]weather[ARGS]{"city": "Oslo"}[TOOL_CALLS]now[ARGS]{}"#;
    prompt.check(calls, &json!([["thought", "Hm"], ["weather", {"city": "Oslo"}], ["now", {}]]));
}

static HY3: LazyLock<TextModel> = LazyLock::new(|| {
    let call = "<tool_call:opensource>{{ f.name }}<tool_sep:opensource>{{ f.arguments }}";
    model(Markup::Hy3.markers(), &[], [LIST, call, hy3::OPEN_THOUGHT])
});

/// A reply of Hy3 that reasons, and then calls `tool` for `city`.
fn hy3_call(tool: &str, city: &str) -> String {
    let reply = format!(
        "Hm</think@><tool_calls@>\n<tool_call@>{tool}<tool_sep@>\n<arg_key@>city</arg_key@>\n\
         <arg_value@>{city}</arg_value@>\n</tool_call@>\n</tool_calls@>"
    );
    reply.replace('@', hy3::SUFFIX)
}

#[test]
fn hy3s_reasoning_and_calls_are_read() {
    let prompt = Prompt::new(&HY3, None);
    prompt.check("Hm</think:opensource>Yes", &json!([["thought", "Hm"], ["text", "Yes"]]));
    prompt.check(&hy3_call("weather", "Oslo"), &json!([["thought", "Hm"], ["weather", {"city": "Oslo"}]]));
}

#[test]
fn hy3s_required_and_strict_calls_follow_their_schema() {
    let prompt = Prompt::new(&HY3, None);
    let calls = Form::Calls { tools: schemas(), several: true };
    let strict = HY3.constrain_strict_calls(&calls, &["weather".to_owned()]).unwrap();
    for constraint in [prompt.constrain(&calls), strict] {
        assert!(prompt.admits(&constraint, &hy3_call("weather", "Oslo")));
        for city in ["O", "a</arg_value>b"] {
            assert!(!prompt.admits(&constraint, &hy3_call("weather", city)), "{city}");
        }
    }
}

#[test]
fn hy3_calls_only_allowed_tools() {
    let prompt = Prompt::new(&HY3, None);
    let admits = |names: &[String], tool: &str| {
        prompt.admits(&HY3.restrict_calls(names, &prompt.tokens).unwrap(), &hy3_call(tool, "Oslo"))
    };
    let weather = ["weather".to_owned()];
    assert!(admits(&weather, "weather") && !admits(&weather, "now") && !admits(&[], "weather"));
}
