//! Client-side failover: a request's route, the other nodes, and assistant prefill.

use coel_base::requests::RouteStage;

use super::*;
use crate::service::{CONTINUE_FINAL_MESSAGE, RouteUsage};

fn two_stages() -> RouteUsage {
    let stage = |node: &str, device, layers| RouteStage { node: node.into(), device, layers };
    let route = vec![stage("a", 0, [0, 2]), stage("b", 1, [2, 3])];
    RouteUsage { route, failovers: 1, drafted_tokens: 5, accepted_tokens: 2, ..RouteUsage::default() }
}

/// The default script, whose completions end on [`two_stages`].
fn staged() -> Script {
    let mut script = Script::default();
    let Some(Event::Finished { usage, .. }) = script.events.last_mut() else { panic!("the script finishes") };
    usage.route = Some(Box::new(two_stages()));
    script
}

#[tokio::test]
async fn usage_has_the_route_and_the_failovers_and_drafts_of_all_completions() {
    let server = Server::start(staged()).await;
    let route = json!([{"node": "a", "device": 0, "layers": [0, 2]}, {"node": "b", "device": 1, "layers": [2, 3]}]);
    let whole = json_of(server.post(CHAT, &chat_body(json!({"n": 3}))).await).await;
    assert_eq!((&whole["usage"]["coel"]["route"], &whole["usage"]["coel"]["failovers"]), (&route, &json!(3)));
    assert_eq!(["drafted_tokens", "accepted_tokens"].map(|name| whole["usage"]["coel"][name].clone()), [15, 6]);
    let body = text_body(json!({"stream": true, "stream_options": {"include_usage": true}}));
    let streamed = chunks(&server.post(TEXT, &body).await.text().await.unwrap()).pop().unwrap();
    assert_eq!((&streamed["usage"]["coel"]["route"], &streamed["usage"]["coel"]["failovers"]), (&route, &json!(1)));
    assert_eq!(two_stages().to_string(), "a (layers 0-1) -> b (device 1, layer 2), 1 failover");
}

#[tokio::test]
async fn usage_and_the_models_name_the_type_of_a_quantized_source() {
    let server = Server::start(Script { source_type: Some("Q4_K_M".into()), ..Script::default() }).await;
    let reply = json_of(server.post(CHAT, &chat_body(json!({}))).await).await;
    assert_eq!(reply["usage"]["coel"]["source_type"], "Q4_K_M");
    assert_eq!(json_of(server.get("/v1/models").await).await["data"][0]["coel"]["source_type"], "Q4_K_M");
}

#[tokio::test]
async fn the_model_list_shows_all_rungs_and_usage_only_those_used() {
    let rungs = json!({"q4": "Q2_K", "q8": "Q4_K_M", "exact": "Q8_0"});
    let server =
        Server::start(Script { rungs: serde_json::from_value(rungs.clone()).unwrap(), ..Script::default() }).await;
    let reply = json_of(server.post(CHAT, &chat_body(json!({}))).await).await;
    assert_eq!(reply["usage"]["coel"]["rungs"], json!({"q8": "Q4_K_M", "exact": "Q8_0"}));
    assert_eq!(json_of(server.get("/v1/models").await).await["data"][0]["coel"]["rungs"], rungs);
}

#[tokio::test]
async fn the_node_list_needs_the_key_and_hides_loopback_from_remote_clients() {
    let nodes = [("near", "127.0.0.1:1"), ("far", "[fd00::2]:2")];
    let api = |(name, address): (&str, &str)| NodeApi {
        name: name.into(),
        address: address.parse().unwrap(),
        is_https: false,
    };
    let nodes = nodes.map(api).into();
    let server = Server::guarded(Script { nodes, ..Script::default() }, Some("key")).await;
    assert_eq!(server.get("/v1/coel/nodes").await.status(), 401);
    let listed = async |host: &str| {
        let request = server.request(Method::GET, "/v1/coel/nodes").bearer_auth("key").header("host", host);
        json_of(request.send().await.unwrap()).await["nodes"].clone()
    };
    let near = json!({"name": "near", "api": "http://127.0.0.1:1"});
    let far = json!({"name": "far", "api": "http://[fd00::2]:2"});
    for host in ["127.0.0.1:9", "localhost:9", "[::1]:9", "0.0.0.0:9"] {
        assert_eq!(listed(host).await, json!([near, far]), "{host}");
    }
    for host in ["10.0.0.1:9", "tower"] {
        assert_eq!(listed(host).await, json!([far]), "{host}");
    }
}

#[tokio::test]
async fn a_final_assistant_message_is_continued_on_request_or_in_anthropics_dialect() {
    let server = Server::start(Script::default()).await;
    let is_continued = async |path: &str, more: Value| {
        assert_eq!(server.post(path, &chat_body(more)).await.status(), 200);
        let Prompt::Chat(chat) = server.asked().prompt else { panic!("a chat") };
        chat.variables.get(CONTINUE_FINAL_MESSAGE) == Some(&json!(true))
    };
    let begun = json!([{"role": "user", "content": "Capital of France?"}, {"role": "assistant", "content": "It is"}]);
    assert!(is_continued(CHAT, json!({"messages": begun, "continue_final_message": true})).await);
    assert!(!is_continued(CHAT, json!({"messages": begun})).await);
    assert!(is_continued("/v1/messages", json!({"messages": begun})).await);
    assert!(!is_continued("/v1/messages", json!({})).await);
}

#[tokio::test]
async fn anthropics_clients_get_the_models_in_their_own_fields() {
    let server = Server::start(Script::default()).await;
    let request = server.request(Method::GET, "/v1/models").header("anthropic-version", "2023-06-01");
    let list = json_of(request.send().await.unwrap()).await;
    assert_eq!(json!([list["first_id"], list["last_id"], list["has_more"]]), json!(["tiny", "owner/large", false]));
    assert_eq!(json!([list["data"][0]["type"], list["data"][0]["display_name"]]), json!(["model", "tiny"]));
    assert_eq!(list["data"][0]["lifecycle"], "active");
    assert!(json_of(server.get("/v1/models").await).await.get("has_more").is_none());
}
