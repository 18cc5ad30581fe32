//! Stored responses: references to them, fetching and deleting.

use coel_model::text::chat::Message;

use super::*;
use crate::http::responses::store::CONVERSATION_BYTES_MAX;

const RESPONSES: &str = "/v1/responses";

fn saying(text: &str, last: Event) -> Direct {
    Direct::strict(Script::saying(vec![step(0, text, None), last]))
}

fn finished() -> Event {
    Event::Finished { reason: FinishReason::Stop, usage: usage() }
}

fn reference(item: &Value) -> Value {
    json!({"type": "item_reference", "id": item["id"]})
}

/// Sends a request for the stored `response`.
async fn about(direct: &Direct, method: &str, response: &Value, query: &str) -> (u16, Value) {
    let path = format!("{RESPONSES}/{}{query}", response["id"].as_str().unwrap());
    let (status, reply) = direct.send(method, &path, "application/json", "").await;
    (status, serde_json::from_str(&reply).unwrap())
}

/// Checks that every use of `response` gets a 404 that names the id.
async fn check_unknown(direct: &Direct, response: &Value) {
    let post = async |body: Value| {
        let (status, reply) = direct.post(RESPONSES, body).await;
        (status, serde_json::from_str::<Value>(&reply).unwrap())
    };
    let (id, item) = (&response["id"], &response["output"][0]);
    for ((status, reply), id, code, param) in [
        (about(direct, "GET", response, "").await, id, "response_not_found", None),
        (about(direct, "DELETE", response, "").await, id, "response_not_found", None),
        (
            post(json!({"previous_response_id": id})).await,
            id,
            "previous_response_not_found",
            Some("previous_response_id"),
        ),
        (post(json!({"input": [reference(item)]})).await, &item["id"], "item_not_found", Some("input[0].id")),
    ] {
        let error = &reply["error"];
        assert_eq!((status, error["code"].as_str(), error["param"].as_str()), (404, Some(code), param));
        assert!(
            error["message"].as_str().unwrap().contains(&format!("'{}' not found", id.as_str().unwrap())),
            "{error}"
        );
    }
}

#[tokio::test]
async fn references_and_a_previous_response_give_the_same_chat_as_the_items() {
    let direct =
        saying(r#"<think>Hm.</think>Wait.<tool_call>{"name": "f", "arguments": {"a": 1}}</tool_call>"#, finished());
    let ask = async |more: Value| {
        let reply = direct.reply(RESPONSES, &merge(json!({"tools": [{"name": "f"}]}), more)).await;
        (reply, direct.conversation().messages)
    };
    let user = json!({"role": "user", "content": "Hi"});
    let (first, _) = ask(json!({"input": [user], "instructions": "Only once."})).await;
    let [thought, text, call] = &first["output"].as_array().unwrap()[..] else { panic!("{first}") };
    let output = json!([{"type": "input_file", "filename": "a.pdf", "file_data": "AAAA"}]);
    let result = json!({"type": "function_call_output", "call_id": call["call_id"], "output": output});

    let (_, expected) = ask(json!({"input": [user, thought, text, call, result]})).await;
    assert_eq!((expected.len(), expected[2].content.as_str()), (3, "[file omitted: a.pdf]"));
    let (by_item, chat) =
        ask(json!({"input": [user, reference(thought), {"id": text["id"]}, reference(call), result]})).await;
    assert_eq!((&chat, &by_item["coel"]["ignored"]), (&expected, &json!(["input[4].output[0] (file omitted)"])));
    let (second, chat) = ask(json!({"input": [result], "previous_response_id": first["id"]})).await;
    assert_eq!((&chat, &second["previous_response_id"], &second["store"]), (&expected, &first["id"], &json!(true)));

    // A later response has its own copy of the conversation.
    assert_eq!(about(&direct, "DELETE", &first, "").await.0, 200);
    let (third, chat) = ask(json!({"input": "So?", "previous_response_id": second["id"]})).await;
    assert_eq!((&chat[..3], &chat[4..], third.get("coel")), (&expected[..], &[Message::user("So?")][..], None));
}

#[tokio::test]
async fn a_response_can_be_fetched_until_it_is_deleted() {
    let direct = saying("Paris", finished());
    let whole = direct.reply(RESPONSES, &json!({"input": "Hi", "metadata": {"a": "b"}})).await;
    let (_, stream) = direct.post(RESPONSES, json!({"input": "Hi", "stream": true})).await;
    let streamed = serde_json::from_str::<Value>(&sent(&stream).pop().unwrap().data).unwrap()["response"].take();
    for response in [whole, streamed] {
        assert_eq!(about(&direct, "GET", &response, "?stream=false").await, (200, response.clone()));
        assert_eq!(about(&direct, "GET", &response, "?stream=true").await.0, 400);
        assert_eq!(
            about(&direct, "GET", &response, "?include[]=a").await.1["coel"]["ignored"],
            json!(["include (no effect)"])
        );
        let deleted = json!({"id": response["id"], "object": "response", "deleted": true});
        assert_eq!(about(&direct, "DELETE", &response, "").await, (200, deleted));
        check_unknown(&direct, &response).await;
    }
    assert_eq!(direct.send("GET", RESPONSES, "application/json", "").await.0, 405, "nothing lists them");
}

#[tokio::test]
async fn store_false_keeps_nothing_and_changes_nothing_else() {
    let direct = saying("Paris", finished());
    let submit = async |store: bool| {
        let reply = direct.reply(RESPONSES, &json!({"input": "Hi", "seed": 1, "store": store})).await;
        (reply, format!("{:?} {:?}", direct.script.asked.lock().unwrap().pop(), direct.script.options.lock().unwrap()))
    };
    let ((_, stored), (reply, not_stored)) = (submit(true).await, submit(false).await);
    assert_eq!((stored, &reply["store"], reply.get("coel")), (not_stored, &json!(false), None));
    check_unknown(&direct, &reply).await;
}

#[tokio::test]
async fn a_failed_or_cancelled_stream_is_stored_with_its_partial_output() {
    let direct = saying("Par", Event::Failed(ServiceError::Internal("gone".into())));
    let (_, stream) = direct.post(RESPONSES, json!({"input": "Hi", "stream": true})).await;
    let failed = serde_json::from_str::<Value>(&sent(&stream).pop().unwrap().data).unwrap()["response"].take();
    assert_eq!(about(&direct, "GET", &failed, "").await.1["status"], "failed");

    let server = Server::start(Script { events: vec![step(0, "Par", None)], holds: true, ..Script::default() }).await;
    let mut stream = server.post(RESPONSES, &json!({"model": "tiny", "input": "Hi", "stream": true})).await;
    let mut seen = String::new();
    while !seen.contains("output_text.delta") {
        seen += std::str::from_utf8(&stream.chunk().await.unwrap().unwrap()).unwrap();
    }
    drop(stream);
    server.script.cancelled.notified().await;
    let id = seen.split('"').find(|word| word.starts_with("resp_")).unwrap();
    let stored = json_of(server.get(&format!("{RESPONSES}/{id}")).await).await;
    assert_eq!(json!([stored["status"], stored["output"][0]["content"][0]["text"]]), json!(["cancelled", "Par"]));
}

#[tokio::test]
async fn references_count_towards_the_body_limit_and_image_data_is_not_stored() {
    let direct = saying(&"a".repeat(1 << 20), finished());
    let long = "A".repeat(CONVERSATION_BYTES_MAX);
    let result = |output: Value| json!({"input": [{"type": "function_call_output", "output": output}]});
    let first = direct.reply(RESPONSES, &result(json!([{"type": "input_image", "image_url": long}]))).await;
    assert_eq!(first["store"], true);
    let repeated = |count: usize| json!({"input": vec![reference(&first["output"][0]); count]});
    assert_eq!([direct.post(RESPONSES, repeated(2)).await.0, direct.post(RESPONSES, repeated(64)).await.0], [200, 413]);

    let unstored = direct.reply(RESPONSES, &result(long.into())).await;
    assert_eq!((&unstored["store"], &unstored["coel"]["ignored"]), (&json!(false), &json!(["store (no effect)"])));
    check_unknown(&direct, &unstored).await;
}

#[tokio::test]
async fn fetched_responses_count_towards_the_memory_limit_until_they_are_read() {
    let direct = saying("Paris", finished());
    let stored = direct.reply(RESPONSES, &json!({"input": "Hi", "instructions": "a".repeat(15 << 20)})).await;
    let path = format!("{RESPONSES}/{}", stored["id"].as_str().unwrap());
    let fetch = || direct.router.clone().oneshot(Request::builder().uri(path.as_str()).body(Body::empty()).unwrap());
    let mut unread = Vec::new();
    for expected in [200_u16, 200, 200, 200, 200, 200, 200, 200, 429] {
        let response = fetch().await.unwrap();
        assert_eq!(response.status().as_u16(), expected);
        unread.push(response);
    }
    drop(unread);
    assert_eq!(fetch().await.unwrap().status().as_u16(), 200);
}
