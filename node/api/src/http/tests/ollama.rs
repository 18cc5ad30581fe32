//! Ollama's dialect: the resulting requests to the service, and the shape of its replies.

use coel_model::text::chat::{Conversation, Message};
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use tokio::time::timeout;

use super::*;
use crate::http::Cors;
use crate::service::CONTINUE_FINAL_MESSAGE;

const OLLAMA_CHAT: &str = "/api/chat";
const GENERATE: &str = "/api/generate";

fn details() -> ModelDetails {
    ModelDetails {
        family: "granitemoe".into(),
        weight_type: "BF16".into(),
        parameters: 1_334_628_352,
        layers: 24,
        context_tokens: 131_072,
        chats: true,
        infill: Some(["<p>", "<s>", "<m>"]),
        size_bytes: 2000,
        memory_bytes: 900,
        ..ModelDetails::default()
    }
}

fn detailed() -> Script {
    Script { details: Some(details()), ..Script::default() }
}

fn writing(pieces: &[&str]) -> Script {
    let steps = pieces.iter().map(|text| step(0, text, None));
    Script::saying(steps.chain([Event::Finished { reason: FinishReason::Stop, usage: usage() }]).collect())
}

pub(super) fn parse(stream: &str) -> Vec<Value> {
    assert!(stream.ends_with('\n'), "{stream}");
    stream.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn joined(lines: &[Value], pointer: &str) -> String {
    lines.iter().filter_map(|line| line.pointer(pointer)?.as_str()).collect()
}

impl Server {
    async fn lines(&self, path: &str, body: Value) -> Vec<Value> {
        let response = self.post(path, &body).await;
        assert_eq!(response.headers()[CONTENT_TYPE], "application/x-ndjson", "{body}");
        parse(&response.text().await.unwrap())
    }

    async fn whole(&self, path: &str, body: Value) -> Value {
        let response = self.post(path, &merge(body, json!({"stream": false}))).await;
        let (status, reply) = (response.status(), json_of(response).await);
        assert_eq!(status, 200, "{reply}");
        reply
    }

    fn asked_chat(&self) -> Conversation {
        let Prompt::Chat(chat) = self.asked().prompt else { panic!("{:?}", self.asked().prompt) };
        chat
    }

    fn asked_text(&self) -> String {
        let Prompt::Text(text) = self.asked().prompt else { panic!("{:?}", self.asked().prompt) };
        text
    }
}

#[tokio::test]
async fn replies_stream_by_default_and_end_with_counts_and_durations() {
    let server = Server::start(Script::saying(paris(Some(2)))).await;
    for (path, body, text) in
        [(OLLAMA_CHAT, chat_body(json!({})), "/message/content"), (GENERATE, text_body(json!({})), "/response")]
    {
        let body = merge(body, json!({"model": "tiny:latest", "logprobs": true, "top_logprobs": 2}));
        let (lines, whole) = (server.lines(path, body.clone()).await, server.whole(path, body).await);
        assert_eq!(server.asked().params.logprobs, Some(2));
        assert_eq!(joined(&lines, text), "Parisé!");
        assert_eq!(whole.pointer(text).unwrap(), "Parisé!");
        let (last, before) = lines.split_last().unwrap();
        assert!(before.iter().all(|line| line["done"] == false && line["model"] == "tiny:latest"));
        for end in [last, &whole] {
            let counts = json!([end["done"], end["done_reason"], end["prompt_eval_count"], end["eval_count"]]);
            assert_eq!(counts, json!([true, "stop", 12, 6]));
            assert!(end["total_duration"].as_u64().unwrap() > end["eval_duration"].as_u64().unwrap());
        }
        let logprobs: Vec<_> = lines.iter().filter_map(|line| line["logprobs"].as_array()).flatten().collect();
        assert_eq!((logprobs.len(), json!(logprobs)), (5, whole["logprobs"].clone()));
        assert_eq!(logprobs[0]["top_logprobs"][1], json!({"token": "!", "logprob": -1.5, "bytes": [33]}));
    }
}

#[tokio::test]
async fn options_format_and_think_reach_the_service() {
    let server = Server::start(Script::default()).await;
    let options = json!({"temperature": 0.5, "top_k": 7, "top_p": 0.25, "min_p": 0.125, "repeat_penalty": 1.5, "seed": 9,
        "presence_penalty": 1, "num_predict": 20, "stop": ["\n"], "num_gpu": 1, "mirostat": 0, "typical_p": 1, "tempo": 1});
    let reply =
        server.whole(OLLAMA_CHAT, chat_body(json!({"options": options, "format": "json", "think": "high"}))).await;
    assert_eq!(reply["coel"]["ignored"], json!(["options.tempo", "options.num_gpu (no effect)"]));
    let GenerateRequest { params, sampling, form, .. } = server.asked();
    let chosen =
        json!([sampling.temperature, sampling.top_k, sampling.top_p, sampling.min_p, sampling.repetition_penalty]);
    assert_eq!(chosen, json!([0.5, 7, 0.25, 0.125, 1.5]));
    let given = json!([params.sampling.seed, params.sampling.presence_penalty, params.max_tokens, params.stop]);
    assert_eq!(given, json!([9, 1.0, 20, ["\n"]]));
    assert_eq!(form, Some(Form::Json(json!({"type": "object"}))));
    let variables = json!({"enable_thinking": true, "thinking": true, "reasoning_effort": "high"});
    assert_eq!(json!(server.asked_chat().variables), variables);
    for (effort, is_on) in [("xhigh", true), ("minimal", true), ("none", false)] {
        server.whole(OLLAMA_CHAT, chat_body(json!({"think": effort}))).await;
        let variables = json!({"enable_thinking": is_on, "thinking": is_on, "reasoning_effort": effort});
        assert_eq!(json!(server.asked_chat().variables), variables);
    }

    let schema = json!({"type": "array", "items": {"type": "integer"}});
    let options = json!({"seed": -1, "num_predict": -2, "repeat_penalty": 1.5, "repeat_last_n": 0});
    let body = text_body(json!({"options": options, "format": schema, "think": false}));
    server.whole(GENERATE, body.clone()).await;
    let GenerateRequest { params, sampling, form, .. } = server.asked();
    assert_eq!((params.max_tokens, sampling.repetition_penalty, form), (None, Some(1.0), Some(Form::Json(schema))));
    assert_eq!(server.asked_chat().variables["enable_thinking"], false);
    server.whole(GENERATE, body).await;
    assert_ne!(server.asked().params.sampling.seed, params.sampling.seed);

    // Typed clients send the zero value of every field.
    let zeros =
        json!({"suffix": "", "system": "", "template": "", "format": "", "context": [], "images": [], "raw": false});
    assert!(server.whole(GENERATE, text_body(zeros)).await.get("coel").is_none());
    assert_eq!(server.asked_chat().messages, [Message::user("The capital of France is")]);
}

#[tokio::test]
async fn options_take_any_number_and_penalties_have_a_window() {
    let server = Server::start(Script::default()).await;
    for (name, given, expected) in [
        ("temperature", json!(5), json!(5.0)),
        ("temperature", json!(-1), json!(0.0)),
        ("temperature", json!(1e300), json!(1000.0)),
        ("top_p", json!(2), json!(1.0)),
        ("min_p", json!(-1), json!(0.0)),
        ("top_k", json!(40.5), json!(40)),
        ("top_k", json!(-5), json!(0)),
        ("repeat_penalty", json!(20), json!(20.0)),
        ("repeat_penalty", json!(-1), json!(null)),
        ("presence_penalty", json!(3), json!(3.0)),
        ("frequency_penalty", json!(-3), json!(-3.0)),
        ("num_predict", json!(-7), json!(null)),
        ("num_predict", json!(1e30), json!(u32::MAX)),
        ("stop", json!(vec!["x"; 200]), json!(200)),
        ("repeat_last_n", json!(null), json!(64)),
        ("repeat_last_n", json!(2), json!(2)),
        ("repeat_last_n", json!(-1), json!(usize::MAX)),
    ] {
        server.whole(OLLAMA_CHAT, chat_body(json!({"options": {name: given}}))).await;
        let GenerateRequest { params, sampling, .. } = server.asked();
        let applied = json!({
            "temperature": sampling.temperature, "top_p": sampling.top_p, "min_p": sampling.min_p, "top_k": sampling.top_k,
            "repeat_penalty": sampling.repetition_penalty, "presence_penalty": params.sampling.presence_penalty,
            "frequency_penalty": params.sampling.frequency_penalty, "num_predict": params.max_tokens,
            "stop": params.stop.len(), "repeat_last_n": server.script.options.lock().unwrap().penalty_window,
        });
        assert_eq!(applied[name], expected, "{name} = {given}");
    }
    server.post(CHAT, &chat_body(json!({}))).await;
    assert_eq!(server.script.options.lock().unwrap().penalty_window, None);
}

#[tokio::test]
async fn the_template_has_a_marker_for_each_capability_and_can_be_sent_back() {
    for (details, expected) in [
        (ModelDetails::default(), [false; 3]),
        (ModelDetails { chats: false, ..details() }, [false, true, false]),
        (ModelDetails { reasons: true, infill: None, ..details() }, [true, false, true]),
    ] {
        let chats = details.chats;
        let server = Server::start(Script { details: Some(details), ..Script::default() }).await;
        let shown = server.whole("/api/show", json!({"model": "tiny"})).await;
        for text in ["template", "modelfile"].map(|field| shown[field].as_str().unwrap()) {
            assert_eq!(["{{ .Tools }}", ".Suffix", ".Think"].map(|marker| text.contains(marker)), expected, "{text}");
        }
        server.whole(GENERATE, text_body(json!({"template": shown["template"]}))).await;
        assert_eq!(matches!(server.asked().prompt, Prompt::Chat(_)), chats);
    }
}

#[tokio::test]
async fn a_tool_loop_loses_its_oldest_steps_and_keeps_its_task() {
    // Six messages fit. Each character stands for a message: `s` system, `u` or `U` user, `a` assistant, `c` one tool
    // call, `C` two tool calls, and a digit a tool result.
    let server = Server::start(Script { max_model_len: Some(8), ..Script::default() }).await;
    let message = |letter: char| {
        let (role, calls) = match letter {
            's' => ("system", 0),
            'u' | 'U' => ("user", 0),
            'a' => ("assistant", 0),
            'c' => ("assistant", 1),
            'C' => ("assistant", 2),
            _ => ("tool", 0),
        };
        let calls = vec![json!({"function": {"name": "read", "arguments": {}}}); calls];
        json!({"role": role, "content": letter, "tool_calls": calls})
    };
    for (sent, kept) in [
        ("suc1c2c3c4", "suc3c4"),
        ("suaUc1c2c3", "sUc2c3"),
        ("suC12C34c5", "suc5"),
        ("uc1c2c3aU", "uc3aU"),
        ("u1234567", "u4567"),
        ("ssuc1C23a", "ssuC23a"),
    ] {
        let messages: Value = sent.chars().map(message).collect();
        server.whole(OLLAMA_CHAT, chat_body(json!({"messages": messages, "options": {"num_predict": 2}}))).await;
        assert_eq!(server.asked_chat().messages.into_iter().map(|message| message.content).collect::<String>(), kept);
    }
}

#[tokio::test]
async fn tool_calls_are_sent_whole_and_reasoning_is_separate() {
    let pieces = [
        "<think>Hm",
        "</think>Wait.<tool_call>{\"name\": \"add\", \"arguments\": {\"a\":\n",
        "123456789012345678901234567890}}</tool_call><tool_call>{\"name\": \"add\", ",
        "\"arguments\": {\"a\": 2}}</tool_call>",
    ];
    let server = Server::start(writing(&pieces)).await;
    let body = chat_body(json!({"tools": [{"type": "function", "function": {"name": "add"}}]}));
    for is_streamed in [true, false] {
        let text =
            server.post(OLLAMA_CHAT, &merge(body.clone(), json!({"stream": is_streamed}))).await.text().await.unwrap();
        assert!(text.contains(r#""index":0,"name":"add","arguments":{"a":123456789012345678901234567890}"#), "{text}");
        let lines = parse(&format!("{}\n", text.trim_end()));
        assert_eq!([joined(&lines, "/message/thinking"), joined(&lines, "/message/content")], ["Hm", "Wait."]);
        let calls: Vec<_> =
            lines.iter().filter_map(|line| line["message"]["tool_calls"].as_array()).flatten().collect();
        assert_eq!(
            (calls.len(), &calls[1]["function"]),
            (2, &json!({"index": 1, "name": "add", "arguments": {"a": 2}}))
        );
    }
    let server = Server::start(writing(&["<think>Hm</think>", "Yes"])).await;
    let reply = server.whole(GENERATE, text_body(json!({}))).await;
    assert_eq!(json!([reply["thinking"], reply["response"]]), json!(["Hm", "Yes"]));
    assert_eq!(server.whole(GENERATE, text_body(json!({"raw": true}))).await["response"], "<think>Hm</think>Yes");
}

#[tokio::test]
async fn tool_results_find_their_calls_without_ids() {
    let server = Server::start(Script::default()).await;
    let call = |name: &str| json!({"function": {"name": name, "arguments": {"city": "Oslo"}}});
    let messages = json!([
        {"role": "User"},
        {"role": "assistant", "thinking": "Hm", "tool_calls": [call("wind"), call("rain"), call("rain")]},
        {"role": "tool", "tool_name": "rain", "content": "2 mm", "images": ["aGk="]},
        {"role": "tool", "content": "5 m/s"},
        {"role": "tool", "tool_name": "rain", "content": "3 mm"},
        {"role": "assistant", "content": "It is"},
    ]);
    server.whole(OLLAMA_CHAT, chat_body(json!({"messages": messages}))).await;
    let Conversation { messages, variables, .. } = server.asked_chat();
    let calls = &messages[1].calls;
    for (result, call) in [(2, 1), (3, 0), (4, 2)] {
        assert_eq!(messages[result].call_id.as_ref(), Some(&calls[call].id));
        assert_eq!(messages[result].name.as_ref(), Some(&calls[call].name));
    }
    assert_ne!(calls[1].id, calls[2].id);
    assert_eq!((&calls[0].arguments, messages[1].reasoning.as_deref()), (&json!({"city": "Oslo"}), Some("Hm")));
    assert_eq!((&messages[0], messages[2].content.as_str()), (&Message::user(""), "2 mm\n[image omitted]"));
    assert_eq!(variables[CONTINUE_FINAL_MESSAGE], true);
}

#[tokio::test]
async fn generate_has_a_system_prompt_a_context_a_raw_mode_and_a_suffix() {
    let server = Server::start(detailed()).await;
    let first = server.lines(GENERATE, text_body(json!({"system": "Be brief.", "prompt": "Où?"}))).await.pop().unwrap();
    let mut expected = [("system", "Be brief."), ("user", "Où?"), ("assistant", "Parisé!"), ("user", "Sure?")]
        .map(|(role, content)| Message::new(role, content));
    let next = text_body(json!({"context": first["context"], "prompt": "Sure?"}));
    server.whole(GENERATE, next.clone()).await;
    assert_eq!(server.asked_chat().messages, expected);
    server.whole(GENERATE, merge(next, json!({"system": "Be kind."}))).await;
    expected[0].content = "Be kind.".into();
    assert_eq!(server.asked_chat().messages, expected);

    for (more, text) in [
        (json!({"raw": true}), "a("),
        (json!({"template": "{{ .Prompt }}"}), "a("),
        (json!({"suffix": ")"}), "<p>a(<s>)<m>"),
        (json!({"suffix": ")", "prompt": ""}), "<p><s>)<m>"),
    ] {
        let reply = server.whole(GENERATE, merge(text_body(json!({"prompt": "a("})), more)).await;
        assert_eq!((server.asked_text().as_str(), reply.get("context")), (text, None));
    }

    let base = Server::start(Script { details: Some(ModelDetails::default()), ..Script::default() }).await;
    base.whole(GENERATE, text_body(json!({"system": "Facts", "prompt": "One:"}))).await;
    assert_eq!(base.asked_text(), "Facts\n\nOne:");
    let refused = base.post(GENERATE, &text_body(json!({"suffix": ")"}))).await;
    assert!(refused.status() == 400 && refused.text().await.unwrap().contains("does not support insert"));
}

#[tokio::test]
async fn the_oldest_turns_are_dropped_to_leave_room_for_the_reply() {
    // The script counts one token for each message.
    let server = Server::start(Script { max_model_len: Some(8), ..Script::default() }).await;
    let chat = |turns: usize, more: Value| {
        let turn = |at: usize| json!({"role": if at.is_multiple_of(2) { "user" } else { "assistant" }, "content": at.to_string()});
        let messages = [json!({"role": "system", "content": "S"})].into_iter().chain((0..turns).map(turn));
        merge(chat_body(json!({"messages": messages.collect::<Vec<_>>()})), more)
    };
    for (turns, more, kept) in [
        (5, json!({}), "S01234"),
        (6, json!({}), "S012345"),
        (7, json!({}), "S23456"),
        (21, json!({}), "S1617181920"),
        (6, json!({"options": {"num_predict": 1}}), "S012345"),
        (5, json!({"options": {"num_ctx": 2}}), "S4"),
        (7, json!({"options": {"num_ctx": 8192}}), "S23456"),
        (9, json!({"truncate": false}), "S012345678"),
    ] {
        let reply = server.whole(OLLAMA_CHAT, chat(turns, more)).await;
        assert_eq!(server.asked_chat().messages.into_iter().map(|message| message.content).collect::<String>(), kept);
        assert_eq!(reply.get("coel").is_some(), !kept.starts_with("S0"), "{reply}");
    }
    // Truncation uses the context of the loaded model, not the smaller one that is reported while it is unloaded.
    server.whole(GENERATE, json!({"model": "tiny", "keep_alive": 0})).await;
    server.whole(OLLAMA_CHAT, chat(5, json!({}))).await;
    assert_eq!(server.asked_chat().messages.len(), 6);
}

#[tokio::test]
async fn an_empty_prompt_loads_and_keep_alive_zero_unloads() {
    let server = Server::start(Script::default()).await;
    let running = async || joined(json_of(server.get("/api/ps").await).await["models"].as_array().unwrap(), "/name");
    for (path, keep_alive, reason, left) in [
        (GENERATE, json!(0), "unload", "owner/large:latest"),
        (GENERATE, json!("1h0.5m"), "load", "tiny:latestowner/large:latest"),
        (OLLAMA_CHAT, json!("0m0s"), "unload", "owner/large:latest"),
        (OLLAMA_CHAT, json!(-1), "load", "tiny:latestowner/large:latest"),
    ] {
        let reply = json_of(server.post(path, &json!({"model": "tiny", "keep_alive": keep_alive})).await).await;
        assert_eq!(json!([reply["done"], reply["done_reason"], running().await]), json!([true, reason, left]));
    }
    assert!(server.script.asked.lock().unwrap().is_empty());

    let until_unloaded = async |server: &Server| {
        let mut unloaded = server.script.unloaded.subscribe();
        timeout(HANG, unloaded.wait_for(|ids| *ids == ["5eed"])).await.unwrap().map(drop).unwrap();
    };
    server.whole(OLLAMA_CHAT, chat_body(json!({"keep_alive": 0}))).await;
    until_unloaded(&server).await;
    let server = Server::start(Script { events: vec![step(0, "Par", None)], holds: true, ..Script::default() }).await;
    let mut stream = server.post(OLLAMA_CHAT, &chat_body(json!({"keep_alive": "0"}))).await;
    for _ in 0..3 {
        stream.chunk().await.unwrap().unwrap();
    }
    assert_eq!(server.script.model_state("5eed"), ModelState::Loaded, "the reply has not ended");
    drop(stream);
    until_unloaded(&server).await;
}

#[tokio::test]
async fn models_are_listed_with_tags_and_shown_with_their_usable_context() {
    let aliases = [("llama3:8b".into(), "5eed".into())].into();
    let script = Script { default: Some("0b0e".into()), aliases, max_model_len: Some(4096), ..detailed() };
    let server = Server::start(script).await;
    let tags = json_of(server.get("/api/tags").await).await["models"].take();
    let row = |model: &Value| json!([model["model"], model["digest"], model["size"]]);
    let rows =
        json!([["owner/large:latest", "0b0e", 2000], ["tiny:latest", "5eed", 2000], ["llama3:8b", "5eed", 2000]]);
    assert_eq!(tags.as_array().unwrap().iter().map(row).collect::<Value>(), rows);
    let running = json_of(server.get("/api/ps").await).await["models"][1].take();
    assert_eq!((row(&running), &running["context_length"]), (json!(["tiny:latest", "5eed", 900]), &json!(4096)));
    for field in ["model", "name"] {
        let shown = json_of(server.post("/api/show", &json!({field: "llama3:8b"})).await).await;
        assert_eq!(shown["capabilities"], json!(["completion", "tools", "insert"]));
        assert_eq!((&shown["details"], &shown["details"]["parameter_size"]), (&tags[1]["details"], &json!("1.3B")));
        let info = json!({"general.architecture": "granitemoe", "general.basename": "tiny",
            "general.parameter_count": 1_334_628_352, "granitemoe.context_length": 4096, "granitemoe.block_count": 24});
        assert_eq!(shown["model_info"], info);
    }
}

#[tokio::test]
async fn errors_have_ollamas_shape_and_name_their_cause() {
    let server = Server::start(Script::default()).await;
    let picture = json!([{"role": "user", "content": "What is it?", "images": ["aGk="]}]);
    for (path, body, status, words) in [
        (OLLAMA_CHAT, chat_body(json!({"messages": picture})), 400, "`messages[0].images` is not supported"),
        (OLLAMA_CHAT, chat_body(json!({"model": "llama3"})), 404, "not found"),
        (OLLAMA_CHAT, chat_body(json!({"format": "yaml"})), 400, "`format`"),
        (OLLAMA_CHAT, chat_body(json!({"think": ["high"]})), 400, "`think`"),
        (OLLAMA_CHAT, chat_body(json!({"keep_alive": "5 days"})), 400, "`keep_alive`"),
        (OLLAMA_CHAT, chat_body(json!({"options": {"top_p": "high"}})), 400, "`options.top_p`"),
        (OLLAMA_CHAT, chat_body(json!({"options": {"typical_p": 0.5}})), 400, "`options.typical_p`"),
        (GENERATE, text_body(json!({"images": ["aGk="]})), 400, "text only"),
        (GENERATE, text_body(json!({"context": [1, 2, 3]})), 400, "`context`"),
        (GENERATE, text_body(json!({"context": [-1]})), 400, "`context`"),
        (GENERATE, text_body(json!({"template": "{{ .System }}"})), 400, "`template`"),
        (GENERATE, text_body(json!({"raw": true, "system": "Hi"})), 400, "`raw`"),
        (GENERATE, json!([]), 400, "JSON object"),
        ("/api/show", json!({"model": "llama3"}), 404, "tiny, owner/large"),
        ("/api/pull", json!({}), 400, "`model` is required"),
        ("/api/pull", json!({"model": "owner/new"}), 403, "--api-pull"),
        ("/api/create", json!({}), 501, "coel model import"),
        ("/api/embed", json!({}), 400, "add an embedding model"),
        ("/api/nothing", json!({}), 404, "/api/chat"),
        ("/api/tags", json!({}), 405, "POST"),
    ] {
        let response = server.post(path, &body).await;
        assert_eq!(response.status(), status, "{body}");
        let error = json_of(response).await;
        assert!(error["error"].as_str().unwrap().contains(words), "{error}");
    }
    assert!(server.script.asked.lock().unwrap().is_empty());

    let failed = Event::Failed(ServiceError::Internal("the device failed".into()));
    let server = Server::start(Script::saying(vec![step(0, "Par", None), failed])).await;
    let last = server.lines(OLLAMA_CHAT, chat_body(json!({}))).await.pop();
    assert_eq!(last, Some(json!({"error": "the device failed"})));
}

#[tokio::test]
async fn an_untyped_body_is_read_unless_a_foreign_web_page_sent_it() {
    let cors = Cors::new(&["http://localhost:3000".into()]).unwrap();
    let server = Server::with(Script::default(), Options { cors, ..Options::default() }, timeouts()).await;
    for kind in [None, Some("application/x-www-form-urlencoded"), Some("text/plain;charset=UTF-8")] {
        for (path, header, status) in [
            (OLLAMA_CHAT, None, 200),
            ("/api/show", None, 200),
            (OLLAMA_CHAT, Some(("origin", "http://localhost:3000")), 200),
            (OLLAMA_CHAT, Some(("origin", "https://example.com")), 415),
            (GENERATE, Some(("origin", "null")), 415),
            ("/api/pull", Some(("origin", "https://example.com")), 415),
            (GENERATE, Some(("sec-fetch-site", "cross-site")), 415),
            (GENERATE, Some(("referer", "https://example.com/")), 415),
            (GENERATE, Some(("host", "example.com")), 403),
            (CHAT, None, 415),
        ] {
            let headers = header.into_iter().chain(kind.map(|kind| ("content-type", kind)));
            let request = server.request(Method::POST, path).body(chat_body(json!({})).to_string());
            let request = headers.fold(request, |request, (name, value)| request.header(name, value));
            assert_eq!(request.send().await.unwrap().status(), status, "{path} {kind:?} {header:?}");
        }
    }
}

#[tokio::test]
async fn the_key_guards_every_route_but_the_probe() {
    let server = Server::guarded(Script::default(), Some("key")).await;
    for path in ["/api/version", "/api/tags", "/api/ps", "/api/show", OLLAMA_CHAT, GENERATE, "/api/pull"] {
        let response = server.post(path, &json!({})).await;
        assert_eq!(response.status(), 401, "{path}");
        assert!(json_of(response).await["error"].as_str().unwrap().contains("API key"));
    }
    let version = server.request(Method::GET, "/api/version").bearer_auth("key").send().await.unwrap();
    assert_eq!(
        json_of(version).await["version"]
            .as_str()
            .unwrap()
            .split('.')
            .filter_map(|part| part.parse::<u8>().ok())
            .count(),
        3
    );
    for (accept, is_probe) in [("application/json, text/plain, */*", true), ("text/html,*/*", false), ("*/*", false)] {
        let text = server.request(Method::GET, "/").header(ACCEPT, accept).send().await.unwrap().text().await.unwrap();
        assert_eq!(text == "Ollama is running", is_probe, "{accept}");
    }
}
