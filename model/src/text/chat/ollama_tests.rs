//! The templates that coel supplies for Ollama's files: their prompts, and the call formats detected from them.

use serde_json::json;

use super::*;

/// Renders a sample chat with the template `name`. The prompt must contain the tool `declaration` and end with `turns`,
/// and the detected call format must be `format`.
#[track_caller]
fn check(name: &str, markup: Option<Markup>, format: CallFormat, declaration: &str, turns: &str) {
    let source = std::fs::read(format!("{}/weights/src/gguf/ollama/{name}.jinja", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let template = ChatTemplate::from_files(Some(&source), None).unwrap().with_markup(markup);
    let reply = |text: &str| Message { reasoning: Some("hm".into()), ..Message::new("assistant", text) };
    let calls = vec![ToolCall { id: "1".into(), name: "f".into(), arguments: json!({"q": ["x", 2]}) }];
    let result = Message { call_id: Some("1".into()), ..Message::new("tool", "r") };
    let messages = vec![Message::user("a"), reply("b"), Message::user("c"), Message { calls, ..reply("") }, result];
    let prompt = template.render(&Conversation { messages, ..tools::probe() }, true).unwrap();
    assert!(prompt.contains(declaration) && prompt.ends_with(turns) && prompt == prompt.trim_start(), "{prompt}");
    assert_eq!(template.call_format(), format);
}

#[test]
fn gpt_oss() {
    let declaration = "type probe_function = (_: {\n// What to look up.\nquery: string,\n}) => any;\n\n";
    let turns = "<|end|><|start|>user<|message|>a<|end|><|start|>assistant<|channel|>final<|message|>b<|end|>\
        <|start|>user<|message|>c<|end|><|start|>assistant<|channel|>analysis<|message|>hm<|end|>\
        <|start|>assistant to=functions.f<|channel|>commentary json<|message|>{\"q\": [\"x\", 2]}<|call|>\
        <|start|>functions.f to=assistant<|channel|>commentary<|message|>\"r\"<|end|><|start|>assistant";
    check("gpt-oss", Some(Markup::Harmony), CallFormat::Harmony, declaration, turns);
}

#[test]
fn gemma4() {
    let declaration = r#"type:<|"|>STRING<|"|>}},required:[<|"|>query<|"|>],type:<|"|>OBJECT<|"|>}}<tool|>"#;
    let turns = "<turn|>\n<|turn>user\na<turn|>\n<|turn>model\nb<turn|>\n<|turn>user\nc<turn|>\n<|turn>model\n\
        <|channel>thought\nhm\n<channel|><|tool_call>call:f{q:[<|\"|>x<|\"|>,2]}<tool_call|>\
        <|tool_response>response:f{value:<|\"|>r<|\"|>}<tool_response|>";
    check("gemma4", Some(Markup::Gemma), CallFormat::Gemma, declaration, turns);
}

#[test]
fn glm() {
    let turns = "<|user|>a<|assistant|></think>b<|user|>c<|assistant|><think>hm</think>\
        <tool_call>f<arg_key>q</arg_key><arg_value>[\"x\", 2]</arg_value></tool_call>\
        <|observation|><tool_response>r</tool_response><|assistant|><think>";
    check("glm", None, CallFormat::Keyed { has_newlines: false }, "<tools>\n{\"type\": \"function\"", turns);
}

#[test]
fn qwen3_5() {
    let turns = "<|im_end|>\n<|im_start|>user\na<|im_end|>\n<|im_start|>assistant\nb<|im_end|>\n\
        <|im_start|>user\nc<|im_end|>\n<|im_start|>assistant\n<think>\nhm\n</think>\n\n\
        <tool_call>\n<function=f>\n<parameter=q>\n[\"x\", 2]\n</parameter>\n</function>\n</tool_call><|im_end|>\n\
        <|im_start|>user\n<tool_response>\nr\n</tool_response><|im_end|>\n<|im_start|>assistant\n<think>\n";
    check("qwen3_5", None, CallFormat::Tagged, "<tools>\n{\"type\": \"function\"", turns);
}
