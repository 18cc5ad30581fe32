//! A request's id and times, in its reply and in the list of requests.

use coel_base::requests::{Millis, Times};

use super::*;
use crate::service::RouteUsage;

const REQUESTS: &str = "/v1/coel/requests";

fn timed() -> Script {
    let ms = |ms| Millis(Duration::from_millis(ms));
    let times = Times { total_ms: ms(900), prefill_ms: ms(250), decode_ms: ms(500), ..Times::default() };
    let route = Some(Box::new(RouteUsage { times: Some(times), ..RouteUsage::default() }));
    let finished = Event::Finished { reason: FinishReason::Stop, usage: Usage { route, ..usage() } };
    Script::saying(vec![step(1, "Paris", None), finished])
}

#[tokio::test]
async fn the_header_the_reply_and_the_record_have_one_id() {
    let server = Server::start(timed()).await;
    for (path, body) in [(CHAT, chat_body(json!({}))), ("/v1/messages", chat_body(json!({"max_tokens": 9})))] {
        let response = server.post(path, &body).await;
        let id = response.headers()["x-request-id"].to_str().unwrap().to_owned();
        let reply = json_of(response).await;
        assert_eq!(reply["usage"]["coel"]["times"]["decode_ms"], 500.0);
        let found = json_of(server.get(&format!("{REQUESTS}?id={}", reply["id"].as_str().unwrap())).await).await;
        let record = &found["requests"][0];
        assert_eq!(json!([record["id"], record["model"], record["state"]]), json!([id, "tiny", "finished"]));
        assert!(!found.to_string().contains("France") && !found.to_string().contains("Paris"), "{found}");
    }
    for (query, status) in [("?id=unknown", 404), ("?id=", 400)] {
        let response = server.get(&format!("{REQUESTS}{query}")).await;
        assert_eq!((response.status().as_u16(), response.headers()["x-request-id"].len()), (status, 32));
    }
}

#[tokio::test]
async fn a_record_does_not_open_a_stored_response() {
    let server = Server::start(timed()).await;
    let reply = json_of(server.post("/v1/responses", &json!({"model": "tiny", "input": "Hi"})).await).await;
    let id = reply["id"].as_str().unwrap();
    let found = json_of(server.get(&format!("{REQUESTS}?id={id}")).await).await;
    let listed = found["requests"][0]["id"].as_str().unwrap();
    assert_eq!(server.get(&format!("/v1/responses/{id}")).await.status(), 200);
    assert_eq!(server.get(&format!("/v1/responses/resp_{listed}")).await.status(), 404);
}

#[tokio::test]
async fn a_failure_is_recorded_without_its_message() {
    let error = ServiceError::Invalid { param: None, message: "the template refuses 'France'".into() };
    for script in [Script::refusing(error.clone()), Script::saying(vec![Event::Failed(error)])] {
        let server = Server::start(script).await;
        assert_eq!(server.post(CHAT, &chat_body(json!({}))).await.status(), 400);
        let listed = json_of(server.get(REQUESTS).await).await;
        let record = &listed["requests"][0];
        assert_eq!(json!([record["state"], record["error"]]), json!(["failed", "invalid"]));
        assert!(!listed.to_string().contains("France"), "{listed}");
    }
}

#[tokio::test]
async fn timings_end_a_reply_and_a_stream() {
    let server = Server::start(timed()).await;
    let expected = json!({
        "cache_n": 8, "prompt_n": 4, "prompt_ms": 250.0, "prompt_per_token_ms": 62.5, "prompt_per_second": 16.0,
        "predicted_n": 6, "predicted_ms": 500.0, "predicted_per_token_ms": 100.0, "predicted_per_second": 10.0,
    });
    assert_eq!(json_of(server.post(CHAT, &chat_body(json!({}))).await).await["timings"], expected);
    for include_usage in [false, true] {
        let body = chat_body(json!({"stream": true, "stream_options": {"include_usage": include_usage}}));
        let mut all = chunks(&server.post(CHAT, &body).await.text().await.unwrap());
        assert_eq!(all.pop().unwrap()["timings"], expected);
        assert!(all.iter().all(|chunk| chunk.get("timings").is_none()));
    }
}
