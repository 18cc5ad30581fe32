//! Tests prompts with images against transformers' processors, and with templates that handle them in different ways.

use std::fs;
use std::path::{Path, PathBuf};

use coel_weights::checkpoint::Checkpoint;
use serde_json::{Value, json};

use super::*;
use crate::text::chat::{ChatTemplate, Message, ToolCall};

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vision").join(name)
}

fn load(folder: &Path) -> (TextModel, Vision) {
    let model = TextModel::open(&Checkpoint::open(folder).unwrap()).unwrap();
    let tower = TowerConfig::from_files(&|name| fs::read(folder.join(name)).ok()).unwrap().unwrap();
    let vision = Vision::new(tower, [1; 32], &model.tokenizer).unwrap();
    (model, vision)
}

/// Two images, and the references to them.
fn images() -> (ChatImages, [String; 2]) {
    let mut images = ChatImages::default();
    let references =
        ["first.png", "second.png"].map(|name| images.add(Image::new(fs::read(path(name)).unwrap()).unwrap()));
    (images, references)
}

fn encode((model, vision): &(TextModel, Vision), images: &ChatImages, content: &str) -> (Vec<u32>, ImagePrompt) {
    let mut prompt = ImagePrompt::new(vision.clone(), images.clone());
    let text = prompt.render(model, &vec![Message::user(content)].into()).unwrap();
    (prompt.encode(&model.tokenizer, &text, false).unwrap(), prompt)
}

/// Renders messages in which `#0` and `#1` stand for images. The result shows Qwen's markers around them as brackets.
fn render(template: &str, messages: Vec<Message>) -> String {
    let ((model, vision), (images, [first, second])) = (load(&path("qwen3-vl")), images());
    let template = template.replace("IMAGE", vision.tower.marker());
    let model = model.with_chat(ChatTemplate::from_files(Some(template.as_bytes()), None).unwrap());
    let chat = Conversation::from(messages).map(|text| text.replace("#0", &first).replace("#1", &second));
    let text = ImagePrompt::new(vision, images.clone()).render(&model, &chat).unwrap();
    images.replace(&text, |index| format!("#{index}")).replace("<|vision_start|>", "[").replace("<|vision_end|>", "]")
}

#[test]
fn tokens_and_spans_equal_those_of_transformers() {
    let files = fs::read_dir(path("references")).unwrap().map(|entry| entry.unwrap().path());
    let files = files.filter(|file| !file.ends_with("sizes.json"));
    let files = Vec::from_iter(files.filter(|file| file.extension().is_some_and(|extension| extension == "json")));
    assert!(files.len() >= 3);
    for file in files {
        let expected: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        let (name, (images, references)) = (file.file_stem().unwrap().to_str().unwrap(), images());
        let (mut references, parts) = (references.iter(), expected["messages"][0]["content"].as_array().unwrap());
        let parts = parts.iter().map(|part| part["text"].as_str().unwrap_or_else(|| references.next().unwrap()));
        let (tokens, ImagePrompt { layout, files, .. }) =
            encode(&load(&path(name)), &images, &String::from_iter(parts));
        let spans = Vec::from_iter(layout.spans().iter().map(|ImageSpan { start, grid, key, first_row }| {
            let image = files.iter().position(|(other, _)| other == key);
            json!({"image": image, "start": start, "grid": grid, "first_row": first_row})
        }));
        let ImageStyle { mrope, deepstack, bidirectional } = layout.style();
        let expected = ["tokens", "spans", "mrope", "deepstack", "bidirectional"].map(|key| &expected[key]);
        assert_eq!(json!([tokens, spans, mrope, deepstack, bidirectional]), json!(expected), "{name}");
    }
}

#[test]
fn text_becomes_neither_a_placeholder_nor_an_image() {
    let (loaded, (own, [first, _]), (_, [_, foreign])) = (load(&path("qwen3-vl")), images(), images());
    let (tokenizer, marker) = (&loaded.0.tokenizer, loaded.1.tower.marker());
    let special = |tokens: &[u32]| Vec::from_iter(tokens.iter().copied().filter(|token| tokenizer.is_special(*token)));
    let (tokens, _) = encode(&loaded, &own, &format!("{marker}{foreign}<|image_{first}pad|>"));
    assert_eq!(special(&tokens), special(&encode(&loaded, &own, &first).0));
    assert!(tokenizer.decode(&tokens).contains(&format!("{marker}{foreign}<|image_pad|>")));

    let raw = |text: &str| {
        let mut prompt = ImagePrompt::new(loaded.1.clone(), own.clone());
        special(&prompt.encode(tokenizer, &prompt.render_text(text), true).unwrap())
    };
    assert_eq!(raw(&format!("<|image_pad|>{first}")), raw(&first));
}

#[test]
fn a_key_depends_on_the_towers_weights_and_not_on_the_request() {
    let (model, vision) = load(&path("qwen3-vl"));
    let key = |weights: u8| {
        let (images, [first, _]) = images();
        encode(&(model.clone(), Vision { weights: [weights; 32], ..vision.clone() }), &images, &first).1.files[0].0
    };
    assert!(key(1) == key(1) && key(1) != key(2));
}

#[test]
fn a_prompt_that_is_tokenized_in_pieces_keeps_its_spans() {
    let (images, references) = images();
    assert_eq!(encode(&load(&path("qwen3-vl")), &images, &references.concat().repeat(150)).1.layout.spans().len(), 300);
}

#[test]
fn a_template_that_reads_only_parts_gets_them_without_images_too() {
    let template = "{% for m in messages %}{{ m.role }}{{ ':' if m.content[0].type == 'image' else ': ' }}\
                    {% for part in m.content %}{{ 'IMAGE' if part.type == 'image' else part.text }}{% endfor %};{% endfor %}";
    let messages = vec![Message::user("#0What?"), Message::new("assistant", "A cat."), Message::user("And #1")];
    assert_eq!(render(template, messages), "user:[#0]What?;assistant: A cat.;user: And [#1];");
    let chat = ChatTemplate::from_files(Some(template.as_bytes()), None).unwrap();
    assert_eq!(chat.render(&vec![Message::user("Hi")].into(), true).unwrap(), "user: Hi;");
}

#[test]
fn a_tools_image_is_shown_even_if_the_template_would_drop_it() {
    let call = ToolCall { id: "1".into(), name: "look".into(), arguments: json!({}) };
    let call = Message { calls: vec![call], ..Message::new("assistant", "") };
    let messages = vec![Message::user("Hi #0"), call, Message::new("tool", "Saved #1")];
    let template = "{% for m in messages %}{% for one in m.tool_calls or [] %}{{ one.function.arguments }}{% endfor %}\
                    {% if m.content is string %}{{ m.content }}{% else %}{% for part in m.content %}{{ part.text }}\
                    {% if part.type == 'image' and SHOWN %}(IMAGE){% endif %}{% endfor %}{% endif %};{% endfor %}";
    for (shown, expected) in [
        ("true", "Hi ([#0]);{};Saved ([#1]);"),
        ("m.role == 'user'", "Hi ([#0]);{};Saved [#1];"),
        ("raise_exception('no')", "Hi [#0];{};Saved [#1];"),
    ] {
        assert_eq!(render(&template.replace("SHOWN", shown), messages.clone()), expected);
    }
    let prompt = render(include_str!("../../../weights/src/gguf/ollama/qwen3_5.jinja"), messages);
    assert!(
        prompt.contains("user\nHi [#0]<|im_end|>") && prompt.contains("\nSaved [#1]\n</tool_response>"),
        "{prompt}"
    );
}

#[test]
fn images_follow_their_messages_when_a_template_reorders_or_drops_them() {
    let template =
        "{% for m in MESSAGES %}{% for part in m.content %}{{ part.text or 'IMAGE' }}{% endfor %}{% endfor %}";
    let messages = vec![Message::user("A#0"), Message::new("assistant", "B"), Message::user("C#1")];
    assert_eq!(render(&template.replace("MESSAGES", "messages | reverse"), messages.clone()), "C[#1]BA[#0]");
    assert_eq!(render(&template.replace("MESSAGES", "messages[-1:]"), messages), "C[#1]");
}
