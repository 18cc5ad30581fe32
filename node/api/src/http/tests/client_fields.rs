//! Every field in the request types of the official clients is applied, refused, or listed in `coel.ignored`.
//!
//! `client_fields.jsonl` has sample values of each field, and is written by `tests/python/client_fields.py`.
//! `client_fields.txt` holds the expected verdict on each field. A field counts as listed if any of its samples is
//! listed, and as refused only if none is applied.

use super::*;

/// Fields whose samples show no effect, because they need server state, a longer history or reasoning, or request the
/// default behaviour. Other tests cover them.
const APPLIED: &[&str] = &[
    "clear_at",
    "previous_response_id",
    "context",
    "strict",
    "stream",
    "service_tier",
    "truncation",
    "num_ctx",
    "keep",
    "keep.value",
    "thinking.display",
    "reasoning.summary",
    "reasoning.generate_summary",
];

/// The observable result of a request.
#[derive(Debug, PartialEq)]
struct Outcome {
    is_accepted: bool,
    /// The paths in `coel.ignored`.
    listed: Vec<String>,
    submitted: String,
    /// Without ids and times.
    reply: String,
}

/// The smallest request to a route, with the tools that the samples name.
pub(super) fn base(route: &str) -> Value {
    let (messages, tools) = (json!([{"role": "user", "content": "Hi"}]), json!([{"name": "x"}, {"name": "y"}]));
    match route {
        TEXT | "/api/generate" => json!({"prompt": "Hi", "stream": true}),
        "/v1/responses" => json!({"input": "Hi", "tools": tools, "stream": true}),
        _ => json!({"messages": messages, "tools": tools, "stream": true}),
    }
}

async fn outcome(direct: &Direct, route: &str, body: &Value) -> Outcome {
    let (status, reply) = direct.post(route, body).await;
    assert!([200, 400, 404].contains(&status), "{route} {body}: {reply}");
    let list = reply.split_once(r#""coel":{"ignored":"#).map_or("[]", |(_, rest)| rest);
    let entries: Vec<String> = serde_json::Deserializer::from_str(list).into_iter().next().unwrap().unwrap();
    let mut requests = std::mem::take(&mut *direct.script.asked.lock().unwrap());
    // Samples use seeds below 9. Clamp random seeds to 9, so that outcomes can be compared.
    requests.iter_mut().for_each(|request| request.params.sampling.seed = request.params.sampling.seed.min(9));
    Outcome {
        is_accepted: status == 200,
        listed: entries.iter().map(|entry| entry.split(' ').next().unwrap().to_owned()).collect(),
        submitted: format!("{requests:?} {:?}", direct.script.options.lock().unwrap()),
        reply: reply.replace(|character: char| character.is_ascii_hexdigit(), ""),
    }
}

/// Classifies the field at `path`, by comparing the outcome of each of its sample values with the outcome `without` the
/// field.
fn verdict(route: &str, path: &str, without: &Outcome, samples: &[Outcome]) -> &'static str {
    let accepted = || samples.iter().filter(|sample| sample.is_accepted);
    // A response echoes nested fields whether or not they were applied, so a changed reply proves nothing for them.
    let shapes_reply = !path.contains('.') || path.starts_with("stream_options");
    let is_applied = |sample: &Outcome| {
        sample.submitted != without.submitted
            || shapes_reply && sample.listed == without.listed && sample.reply != without.reply
    };
    // A chat's `top_logprobs` needs `logprobs` beside it.
    let is_known_to_apply = (route, path) == (CHAT, "top_logprobs")
        || APPLIED.iter().any(|name| format!(".{path}").ends_with(&format!(".{name}")));
    if accepted().any(|sample| sample.listed.iter().any(|listed| listed == path)) {
        "listed"
    } else if accepted().any(is_applied) || is_known_to_apply {
        "applied"
    } else if accepted()
        .any(|sample| sample.listed != without.listed || sample.listed.iter().any(|it| it.starts_with(path)))
    {
        "listed"
    } else if samples.iter().any(|sample| !sample.is_accepted) {
        "refused"
    } else {
        "DROPPED"
    }
}

/// The verdict on an object as a whole, or else on each of its fields.
async fn describe(direct: &Direct, object: &Value) -> String {
    let [route, at] = ["route", "at"].map(|name| object[name].as_str().unwrap());
    let body = merge(base(route), object["body"].clone());
    let without = outcome(direct, route, &body).await;
    let contains_object =
        |path: &String| at.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']));
    if !without.is_accepted {
        return "refused".into();
    } else if without.listed.iter().any(contains_object) {
        return "listed".into();
    }
    let pointer = format!("/{at}").replace(['.', '['], "/").replace(']', "");
    let mut verdicts = BTreeMap::<_, Vec<_>>::new();
    for (name, values) in object["fields"].as_object().unwrap() {
        let mut samples = Vec::new();
        for value in values.as_array().unwrap() {
            let mut body = body.clone();
            body.pointer_mut(pointer.trim_end_matches('/')).unwrap()[name] = value.clone();
            samples.push(outcome(direct, route, &body).await);
        }
        let path = format!("{at}.{name}");
        verdicts
            .entry(verdict(route, path.trim_start_matches('.'), &without, &samples))
            .or_default()
            .push(name.as_str());
    }
    let groups: Vec<_> = verdicts.iter().map(|(verdict, names)| format!("{verdict} {}", names.join(" "))).collect();
    match groups.is_empty() {
        true if without.submitted == outcome(direct, route, &base(route)).await.submitted => {
            "asks for the default".into()
        }
        true => "applied".into(),
        false => groups.join("; "),
    }
}

#[tokio::test]
async fn no_field_of_an_official_client_is_dropped_silently() {
    let details = ModelDetails { chats: true, infill: Some(["<p>", "<s>", "<m>"]), ..ModelDetails::default() };
    let (direct, mut found) = (Direct::new(Script { details: Some(details), ..Script::default() }), String::new());
    for line in include_str!("client_fields.jsonl").lines() {
        let object: Value = serde_json::from_str(line).unwrap();
        let name = ["route", "at", "type"].map(|name| object[name].as_str().unwrap()).join(" ").replace("  ", " ");
        found += &format!("{name}: {}\n", describe(&direct, &object).await);
    }
    if found != include_str!("client_fields.txt") {
        let path = std::env::temp_dir().join("client_fields.txt");
        std::fs::write(&path, &found).unwrap();
        panic!("client_fields.txt is out of date: review {}, and copy it there", path.display());
    }
    let dropped: Vec<_> = found.lines().filter(|line| line.contains("DROPPED")).collect();
    assert!(dropped.is_empty(), "{dropped:#?}");
}

#[tokio::test]
async fn a_strict_node_accepts_labels_and_nested_fields_and_lists_each_once() {
    let direct = Direct::strict(Script::default());
    let message = json!({"role": "user", "content": [{"type": "text", "text": "Hi", "tag": 1}]});
    let messages = json!([message, message]);
    let (tag, schema) = ("messages[0].content[0].tag", json!({"type": "json_schema", "name": "a", "schema": {}}));
    for (path, body, expected) in [
        (CHAT, json!({"messages": messages, "user": "u", "store": true}), vec![tag, "user", "store"]),
        (
            TEXT,
            json!({"prompt": "Hi", "structured_outputs": {"json_object": true}}),
            vec!["structured_outputs.json_object"],
        ),
        (
            "/v1/responses",
            json!({"input": "Hi", "text": {"format": schema}, "reasoning": {"summary": "x"}, "truncation": "other"}),
            vec!["text.format.name", "reasoning.summary", "truncation"],
        ),
        (
            "/v1/messages",
            json!({"messages": messages, "thinking": {"budget_tokens": "a"}}),
            vec![tag, "thinking.budget_tokens"],
        ),
        ("/v1/messages/count_tokens", json!({"messages": messages}), vec![tag]),
        ("/api/chat", json!({"messages": messages, "keep_alive": "5m", "stream": false}), vec![tag, "keep_alive"]),
        ("/api/generate", json!({"prompt": "Hi", "raw": true, "think": true, "stream": false}), vec!["think"]),
        ("/api/pull", json!({"model": "coel-tiny", "insecure": true, "stream": false}), vec!["insecure"]),
        ("/api/show", json!({"model": "coel-tiny", "verbose": true}), vec!["verbose"]),
    ] {
        let expected: Value = expected.iter().map(|field| format!("{field} (no effect)")).collect();
        assert_eq!(direct.reply(path, &body).await["coel"]["ignored"], expected, "{path}");
    }
}

#[tokio::test]
async fn a_strict_node_refuses_unknown_names_that_resemble_accepted_entries() {
    let direct = Direct::strict(Script::default());
    for name in ["a (no effect)", "a (not enforced)", "a (image omitted)"] {
        for path in [CHAT, "/v1/messages", "/api/chat"] {
            let (status, reply) = direct.post(path, chat_body(json!({ name: 1 }))).await;
            assert!(status == 400 && reply.contains(&format!("does not know `{name}`")), "{path}: {reply}");
        }
    }
    let input = json!([{"role": "user", "content": "Hi"}, {"type": "image omitted"}]);
    let (status, reply) = direct.post("/v1/responses", json!({ "input": input })).await;
    assert!(status == 400 && reply.contains("input[1] (image omitted)"), "{reply}");
}

#[tokio::test]
async fn the_list_of_ignored_fields_is_bounded() {
    let mut body: Value = (0..5000).map(|index| (format!("field{index}"), 1)).collect();
    body["prompt"] = "Hi".into();
    let reply = Direct::new(Script::default()).reply(TEXT, &body).await;
    assert_eq!((&reply["coel"]["ignored"][1024], &reply["coel"]["ignored"][1025]), (&json!("and more"), &Value::Null));
}

#[tokio::test]
async fn every_dialect_can_opt_out_of_the_disk_cache() {
    let direct = Direct::new(Script::default());
    for route in ["/v1/chat/completions", TEXT, "/v1/responses", "/v1/messages", "/api/chat", "/api/generate"] {
        let mut cases =
            vec![(json!({"cache_disk": false}), true), (json!({"cache_disk": true}), false), (json!({}), false)];
        cases.extend(route.starts_with("/api").then(|| (json!({"options": {"cache_disk": false}}), true)));
        for (fields, memory_only) in cases {
            let (status, reply) = direct.post(route, merge(base(route), fields)).await;
            assert!(status == 200 && !reply.contains("cache_disk"), "{route}: {reply}");
            assert_eq!(direct.script.options.lock().unwrap().memory_only, memory_only, "{route}");
        }
        let (status, reply) = direct.post(route, merge(base(route), json!({"cache_disk": "no"}))).await;
        assert!(status == 400 && reply.contains("cache_disk"), "{route}: {reply}");
    }
}

#[tokio::test]
async fn descriptions_and_examples_reach_the_prompt() {
    let direct = Direct::strict(Script::default());
    let format = json!({"type": "json_schema", "description": "A city.", "schema": {}});
    let nested = json!({"type": "json_schema", "json_schema": {"description": "A city.", "schema": {}}});
    let note = "\n\nAbout the format of the reply: A city.";
    for (route, fields, first) in [
        (CHAT, json!({"response_format": nested}), "Hi"),
        ("/v1/responses", json!({"text": {"format": format}, "instructions": "Be brief."}), "Be brief."),
    ] {
        let (status, reply) = direct.post(route, merge(base(route), fields)).await;
        assert!(status == 200 && !reply.contains("no effect"), "{reply}");
        assert_eq!(direct.conversation().messages[0].content, format!("{first}{note}"));
    }
    let tool = json!({"name": "f", "description": "Adds.", "input_examples": [{"a": 1}]});
    direct.post("/v1/messages", merge(base("/v1/messages"), json!({"tools": [tool]}))).await;
    let expected = "Adds.\n\nExamples of its input: [{\"a\":1}]";
    assert_eq!(direct.conversation().tools[0]["function"]["description"], expected);
}
