//! Compares rendered prompts with those of transformers, which `model/scripts/chat_templates.py` records.

use serde::Deserialize;
use serde_json::{Map, json};

use super::*;
use crate::text::model::tests::{published, with_special_tokens};

/// The time at which the script renders.
const NOW: &str = "2025-03-07T09:05:02.000123";

#[derive(Deserialize)]
struct Reference {
    chats: BTreeMap<String, Chat>,
    templates: Vec<Case>,
}

#[derive(Deserialize)]
struct Chat {
    messages: Vec<Json>,
    #[serde(default)]
    tools: Vec<Json>,
    #[serde(flatten)]
    variables: Map<String, Json>,
}

#[derive(Deserialize)]
struct Case {
    name: String,
    source: String,
    /// The expected prompt by chat name. Chats that transformers cannot render are absent.
    expected: BTreeMap<String, String>,
}

impl Chat {
    fn conversation(&self) -> Conversation {
        let text = |value: &Json| value.as_str().map(str::to_owned);
        let call = |call: &Json| ToolCall {
            id: text(&call["id"]).unwrap(),
            name: text(&call["function"]["name"]).unwrap(),
            arguments: call["function"]["arguments"].clone(),
        };
        let message = |message: &Json| Message {
            role: text(&message["role"]).unwrap(),
            content: text(&message["content"]).unwrap(),
            name: text(&message["name"]),
            reasoning: text(&message["reasoning_content"]),
            calls: message["tool_calls"].as_array().into_iter().flatten().map(call).collect(),
            call_id: text(&message["tool_call_id"]),
        };
        let messages = self.messages.iter().map(message).collect();
        Conversation { messages, tools: self.tools.clone(), variables: self.variables.clone() }
    }
}

/// Checks that every template renders the same text as in transformers. Chats that coel would adapt or repair are
/// passed directly to the template. All others go through the full request path.
fn check(reference: &str) {
    let Reference { chats, templates } = serde_json::from_str(reference).unwrap();
    let now = NOW.parse().unwrap();
    // Fragments of these special tokens (`name`, `text`, `type`, `city`) occur throughout the chats.
    let names = ["<filename>", "<|end_of_text|>", "<|type_string_function|>", "<|city_description_low_1|>"];
    let mut model = with_special_tokens(&names);
    let config = json!({"bos_token": "<s>", "eos_token": "</s>"}).to_string();
    let (mut total, mut completed, mut wrong) = (0, 0, Vec::new());
    for Case { name, source, expected } in templates {
        total += expected.len();
        model.chat = match ChatTemplate::from_files(Some(source.as_bytes()), Some(config.as_bytes())) {
            Ok(template) => template.into(),
            Err(error) => {
                wrong.extend(expected.keys().map(|chat| format!("{name}, {chat}: {error}")));
                continue;
            }
        };
        for (chat, expected) in expected {
            let conversation = chats[&chat].conversation();
            let template = model.chat.select(&conversation).unwrap();
            let is_complete = *model.chat.tool_support(template).adapt(&conversation) == conversation
                && model.chat.repairs(&conversation).unwrap() == Repairs::default()
                && !thinking::is_off(&conversation.variables);
            completed += usize::from(!is_complete);
            let rendered = match is_complete {
                true => model.render_at(&conversation, now),
                false => {
                    let variables = model.chat.variables(&conversation, &as_text, &conversation.variables, true);
                    template.program.render(variables, now)
                }
            };
            match rendered {
                Ok(rendered) if rendered == expected => {}
                Ok(rendered) => wrong.push(format!("{name}, {chat}: {}", difference(&rendered, &expected))),
                Err(error) => wrong.push(format!("{name}, {chat}: {error}")),
            }
        }
    }
    println!("{} of {total} chats render as in transformers", total - wrong.len());
    println!("{completed} chats were rendered by the template alone, because a request would adapt them");
    assert!(total > 0 && wrong.is_empty(), "{}", wrong.join("\n"));
}

fn difference(rendered: &str, expected: &str) -> String {
    let same = rendered.chars().zip(expected.chars()).take_while(|(a, b)| a == b).count();
    let around = |text: &str| text.chars().skip(same.saturating_sub(30)).take(90).collect::<String>();
    format!("{:?} instead of {:?}", around(rendered), around(expected))
}

#[test]
fn minimal_templates_render_as_in_transformers() {
    check(include_str!("reference.json"));
}

#[test]
#[ignore = "needs the output of model/scripts/chat_templates.py in COEL_TEMPLATE_REFERENCE"]
fn published_templates_render_as_in_transformers() {
    let path = std::env::var("COEL_TEMPLATE_REFERENCE").expect("COEL_TEMPLATE_REFERENCE names the script's output");
    check(&std::fs::read_to_string(path).unwrap());
}

/// The output of `model/scripts/text_references.py` for a checkpoint.
#[derive(Deserialize)]
struct Recorded {
    tokens: Vec<(String, Vec<u32>)>,
    /// Each chat with the fragments that its prompt must contain, in order. The gaps between fragments are instructions
    /// that coel words differently.
    prompts: Vec<(Chat, Vec<String>)>,
}

#[test]
#[ignore = "needs the output of model/scripts/text_references.py"]
fn published_models_encode_as_their_own_code_does() {
    for (dir, model) in published() {
        let Recorded { tokens, prompts } =
            serde_json::from_slice(&std::fs::read(dir.join("recorded.json")).unwrap()).unwrap();
        println!("{}: {} texts, {} chats", dir.display(), tokens.len(), prompts.len());
        for (text, expected) in tokens {
            assert_eq!(model.tokenizer.encode(&text, true).unwrap(), expected, "{text:?}");
            assert_eq!(
                expected.iter().flat_map(|id| model.tokenizer.token_bytes(*id)).copied().collect::<Vec<_>>(),
                text.as_bytes()
            );
        }
        for (chat, parts) in prompts {
            let prompt = model.render(&chat.conversation()).unwrap();
            let after_first =
                prompt.strip_prefix(&parts[0]).unwrap_or_else(|| panic!("{}", difference(&prompt, &parts[0])));
            let rest = parts[1..].iter().try_fold(after_first, |rest, part| Some(rest.split_once(part)?.1));
            assert_eq!(rest, Some(""), "{prompt:?} instead of {parts:?}");
        }
    }
}
