//! Images in every dialect: where they end up, which are refused, and which are omitted.

use coel_image::{Image, test_png};
use data_encoding::{BASE64, BASE64_MIME, BASE64URL_NOPAD};

use super::*;
use crate::http::body::BODY_BYTES_MAX;
use crate::http::images::IMAGES_MAX;
use crate::http::responses::store::IMAGE_BYTES_MAX;

const RESPONSES: &str = "/v1/responses";
const MESSAGES: &str = "/v1/messages";
const OLLAMA: &str = "/api/chat";
const DIALECTS: [&str; 4] = [CHAT, RESPONSES, MESSAGES, OLLAMA];

fn vision(max_model_len: Option<usize>) -> Script {
    Script { kinds: [("5eed", ModelKind::Vision)].into(), max_model_len, ..Script::default() }
}

/// An image that [`Script`] shows as `<WIDTH>`.
fn png(width: usize) -> String {
    BASE64.encode(&test_png(width as u32, 2, 0))
}

/// An image of this length in Base64, with padding after its end.
fn large_png(width: usize, length: usize) -> String {
    let mut file = test_png(width as u32, 2, 0);
    file.resize(3000, 0);
    BASE64.encode(&file) + &"A".repeat(length - 4000)
}

/// A user's message with one image, given as Base64 or as a URL, and a text.
fn showing(path: &str, source: &str) -> Value {
    let is_url = source.contains(':');
    let url = if is_url { source.to_owned() } else { format!("data:image/jpeg;base64,{source}") };
    let image = match path {
        CHAT => json!({"type": "image_url", "image_url": {"url": url, "detail": "auto"}}),
        RESPONSES => json!({"type": "input_image", "image_url": url}),
        MESSAGES if is_url => json!({"type": "image", "source": {"type": "url", "url": url}}),
        MESSAGES => json!({"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": source}}),
        _ => return json!({"role": "user", "content": "Hi", "images": [source]}),
    };
    json!({"role": "user", "content": [image, {"type": "text", "text": "Hi"}]})
}

/// The same content as a tool's result.
fn result(path: &str, source: &str) -> Value {
    let message = showing(path, source);
    match path {
        RESPONSES => json!({"type": "function_call_output", "output": message["content"]}),
        MESSAGES => json!({"role": "user", "content": [{"type": "tool_result", "content": message["content"]}]}),
        _ => merge(message, json!({"role": "tool"})),
    }
}

fn body(path: &str, turns: &[Value]) -> Value {
    json!({if path == RESPONSES { "input" } else { "messages" }: turns, "stream": false})
}

/// A chat in which the user has sent images of the widths 1 to `count`, one in each turn.
fn album(path: &str, count: usize) -> Value {
    let turn = |width| [json!({"role": "assistant", "content": "Yes"}), showing(path, &png(width))];
    body(path, &(1..=count).flat_map(turn).skip(1).collect::<Vec<_>>())
}

fn texts(direct: &Direct) -> Vec<String> {
    direct.conversation().messages.into_iter().map(|message| message.content).collect()
}

#[tokio::test]
async fn images_of_users_and_tools_keep_their_places() {
    let direct = Direct::strict(vision(None));
    for path in DIALECTS {
        let turns = [showing(path, &png(1)), result(path, &png(2)), showing(path, &png(3))];
        assert_eq!(direct.reply(path, &body(path, &turns)).await["coel"], Value::Null);
        assert_eq!(texts(&direct), ["<1>Hi", "<2>Hi", "<3>Hi"], "{path}");
    }
    let file = test_png(50, 41, 0);
    let parts = json!([
        "a", {"type": "image_url", "image_url": BASE64_MIME.encode(&file)},
        "b", {"type": "image", "mimeType": "image/png", "data": BASE64URL_NOPAD.encode(&file), "detail": "high"},
        {"type": "file", "file": {"file_data": format!("data:image/png;base64,{}", png(4))}},
    ]);
    let reply = direct.reply(CHAT, &body(CHAT, &[json!({"role": "user", "content": parts})])).await;
    assert_eq!(texts(&direct), ["a<50>b<50><4>"]);
    assert_eq!(reply["coel"], Value::Null);
}

#[tokio::test]
async fn low_detail_scales_an_image_down_in_every_turn() {
    let direct = Direct::new(vision(None));
    let url = format!("data:image/png;base64,{}", png(600));
    for route in [CHAT, RESPONSES] {
        let messages = ["low", "high", "low"].map(|detail| {
            let image = match route {
                CHAT => json!({"type": "image_url", "image_url": {"url": url, "detail": detail}}),
                _ => json!({"type": "input_image", "image_url": url, "detail": detail}),
            };
            json!({"role": "user", "content": [image]})
        });
        let reply = direct.reply(route, &body(route, &messages)).await;
        assert_eq!(texts(&direct), ["<512>", "<600>", "<512>"]);
        assert_eq!(reply["coel"]["ignored"], Value::Null);
    }
    let unknown = json!({"role": "user", "content": [{"type": "image", "data": png(1), "detail": "fine"}]});
    let reply = direct.reply(CHAT, &body(CHAT, &[unknown])).await;
    assert_eq!(reply["coel"]["ignored"], json!(["messages[0].content[0].detail (no effect)"]));
}

#[tokio::test]
async fn generate_places_images_at_their_tags_and_keeps_them_out_of_its_context() {
    let direct = Direct::new(vision(None));
    let asked = json!({"prompt": "a[img-1]b", "images": [png(1), png(2)], "stream": false});
    let context = direct.reply("/api/generate", &asked).await["context"].take();
    assert_eq!(texts(&direct), ["<1>a<2>b"]);
    direct.reply("/api/generate", &json!({"images": [png(3)], "context": context, "stream": false})).await;
    assert_eq!(texts(&direct), ["[image omitted]a[image omitted]b", "Parisé!", "<3>"]);
}

#[tokio::test]
async fn an_unreadable_image_is_refused_unless_a_tool_sent_it() {
    let direct = Direct::strict(vision(None));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/a.png", listener.local_addr().unwrap());
    let cases =
        [(url.as_str(), "does not fetch URLs"), ("a.png", "not valid Base64"), ("", "no data"), ("aGk=", "PNG")];
    for path in DIALECTS {
        for (source, cause) in cases {
            let (status, refusal) = direct.post(path, body(path, &[showing(path, source)])).await;
            assert!(status == 400 && refusal.contains(cause) && refusal.contains("[0]`"), "{path}: {refusal}");
            let reply = direct.reply(path, &body(path, &[result(path, source)])).await;
            assert!(reply["coel"]["ignored"][0].as_str().unwrap().contains(cause), "{reply}");
            assert_eq!(texts(&direct), ["[image omitted]Hi"]);
        }
        let unknown = merge(body(path, &[showing(path, &png(1))]), json!({"model": "absent"}));
        assert_eq!(direct.post(path, unknown).await.0, 404);
    }
    assert!(listener.into_std().unwrap().accept().is_err(), "the URL was fetched");
}

#[tokio::test]
async fn the_oldest_images_are_omitted_in_steps() {
    let omitted = async |direct: &Direct, path: &str, body: Value| {
        let reply = direct.reply(path, &body).await;
        let listed = reply["coel"]["ignored"].as_array().map_or(0, Vec::len);
        let seen = texts(direct).concat();
        assert_eq!(seen.matches("[image omitted]").count(), listed, "{reply}");
        assert!(seen[seen.find('<').unwrap()..].starts_with(&format!("<{}>", listed + 1)), "{seen}");
        listed
    };
    let direct = Direct::strict(vision(None));
    for path in DIALECTS {
        for (count, expected) in [(IMAGES_MAX, 0), (IMAGES_MAX + 1, 32), (IMAGES_MAX + 32, 32)] {
            assert_eq!(omitted(&direct, path, album(path, count)).await, expected, "{path}");
        }
    }
    // Eight images leave a quarter of this context for the reply, and eleven fit at all. The first request has to load
    // the model to learn that.
    let direct = Direct::new(vision(Some(12 * IMAGE_TOKENS)));
    direct.script.unloaded.send_replace(vec!["5eed".into()]);
    let limited = |path: &str, count: usize| merge(album(path, count), json!({"max_tokens": 1000}));
    for (count, expected) in [(8, 0), (9, 4), (12, 4), (13, 8)] {
        assert_eq!(omitted(&direct, CHAT, limited(CHAT, count)).await, expected);
        let counted = direct.reply("/v1/messages/count_tokens", &limited(MESSAGES, count)).await;
        assert_eq!(counted["input_tokens"], (count - expected) * IMAGE_TOKENS + 2 * count - 1);
    }
    // The service refuses a user's message that does not fit.
    for (role, count, expected) in [("tool", 11, 0), ("tool", 12, 1), ("user", 11, 0), ("user", 12, 0)] {
        let at_once = json!({"role": role, "images": Vec::from_iter((1..=count).map(png))});
        assert_eq!(omitted(&direct, OLLAMA, body(OLLAMA, &[at_once])).await, expected);
    }
    // Ollama's API drops a block of whole turns.
    direct.reply(OLLAMA, &merge(album(OLLAMA, 9), json!({"options": {"num_predict": 1000}}))).await;
    assert_eq!(texts(&direct)[0], "<6>Hi");
    // A reply without a limit gets an eighth of the context.
    assert_eq!(omitted(&direct, OLLAMA, album(OLLAMA, 10)).await, 0);
}

#[tokio::test]
async fn the_newest_message_keeps_all_its_images_or_is_refused() {
    let direct = Direct::strict(vision(None));
    let pages = |count| json!({"role": "user", "images": vec![png(2); count]});
    direct.reply(OLLAMA, &body(OLLAMA, &[pages(1), pages(IMAGES_MAX)])).await;
    assert_eq!(texts(&direct), ["[image omitted]".to_owned(), "<2>".repeat(IMAGES_MAX)]);
    let (status, refusal) = direct.post(OLLAMA, body(OLLAMA, &[pages(IMAGES_MAX + 1)])).await;
    assert!(status == 400 && refusal.contains("at most 64 images"), "{refusal}");
    // The placeholder stands for data that was dropped from a body past its limit.
    assert_eq!(direct.post(OLLAMA, body(OLLAMA, &[showing(OLLAMA, "[image omitted]")])).await.0, 413);
}

#[tokio::test]
async fn a_stored_response_keeps_its_newest_images() {
    let (direct, mut reply) = (Direct::new(vision(None)), Value::Null);
    let turns = [(png(1), "<1>"), (large_png(2, IMAGE_BYTES_MAX - 40), "<1><2>"), (png(3), "[image omitted]<2><3>")];
    for (image, expected) in turns {
        let asked = json!({"input": [showing(RESPONSES, &image)], "previous_response_id": reply["id"]});
        reply = direct.reply(RESPONSES, &asked).await;
        assert_eq!(texts(&direct).concat().replace("Hi", "").replace("Parisé!", ""), expected);
    }
    assert!(reply["coel"]["ignored"][0].as_str().unwrap().starts_with("previous_response_id[0].content[0]"), "{reply}");
}

#[tokio::test]
async fn a_damaged_image_from_a_tool_or_an_earlier_message_is_omitted() {
    let direct = Direct::strict(vision(None));
    for (seed, path) in (0..).zip(DIALECTS) {
        let mut file = test_png(90, 60, seed);
        file[60..100].fill(0xff);
        let (damaged, yes) = (BASE64.encode(&file), json!({"role": "assistant", "content": "Yes"}));
        for (turns, cause) in [
            (vec![result(path, &damaged)], "cannot be decoded"),
            (vec![showing(path, &damaged), yes], "cannot be decoded"),
            // Chat apps keep a message that got an error.
            (vec![showing(path, &damaged)], "cannot be decoded"),
            (vec![showing(path, "aGk=")], "not a PNG"),
        ] {
            let reply = direct.reply(path, &body(path, &[turns, vec![showing(path, &png(2))]].concat())).await;
            let [entry] = &reply["coel"]["ignored"].as_array().unwrap()[..] else { panic!("{reply}") };
            assert!(entry.as_str().unwrap().contains(cause), "{entry}");
            assert_eq!(texts(&direct).concat().replace("Yes", ""), "[image omitted]Hi<2>Hi", "{path}");
        }
        // The service reports damage in the newest message.
        direct.reply(path, &body(path, &[showing(path, &damaged)])).await;
        assert_eq!(texts(&direct), ["<90>Hi"]);
    }
}

#[tokio::test]
async fn a_body_past_the_limit_loses_its_oldest_images() {
    let (direct, large) = (Direct::strict(vision(None)), large_png(1, BODY_BYTES_MAX - 1024));
    for path in DIALECTS {
        let turns = [showing(path, "LARGE"), showing(path, &large_png(2, 8000))];
        let sent = body(path, &turns).to_string().replace("LARGE", &large);
        let (status, reply) = direct.send("POST", path, "application/json", sent.into_bytes()).await;
        assert!(status == 200 && reply.contains("[0] (the request body is too large; image omitted)"), "{reply}");
        assert_eq!(texts(&direct).concat(), "[image omitted]Hi<2>Hi", "{path}");
    }
}

#[tokio::test]
async fn an_image_that_no_node_can_decode_is_omitted_unless_the_user_has_just_sent_it() {
    let decode_bytes_max = Image::new(test_png(50, 2, 0)).unwrap().decode_bytes();
    let direct = Direct::strict(Script { decode_bytes_max, ..vision(None) });
    for path in DIALECTS {
        // Until the model replies to a result, a user's image would count as the tool's.
        let yes = json!({"role": "assistant", "content": "Yes"});
        let earlier = [showing(path, &png(90)), result(path, &png(80)), showing(path, &png(2)), yes];
        let turns = [&earlier[..], &[showing(path, &png(99))]].concat();
        let reply = direct.reply(path, &body(path, &turns)).await;
        assert!(reply["coel"]["ignored"].to_string().contains("no node has the memory"), "{reply}");
        let prompt = texts(&direct).concat();
        assert_eq!(["<90>", "<2>", "<80>", "<99>"].map(|image| prompt.contains(image)), [false, true, false, true]);
    }
}
