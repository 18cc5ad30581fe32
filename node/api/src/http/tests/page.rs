//! The dashboard's files, and the parts of the overview that each audience gets.

use reqwest::header::{AUTHORIZATION, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST};
use serde_json::json;

use super::*;
use crate::service::Audience;

const MESH: &str = "/v1/coel/mesh";

fn overview(speed: u32) -> Arc<Overview> {
    let mut overview = Overview::default();
    overview.put("node/1", Audience::Anyone, &speed);
    overview.put("words", Audience::KeyHolders, &"desk");
    Arc::new(overview)
}

/// The next event of a stream, without heartbeats.
async fn next(response: &mut Response) -> Option<Value> {
    while let Some(chunk) = response.chunk().await.unwrap() {
        if let Some(event) = sent(std::str::from_utf8(&chunk).unwrap()).pop().filter(|event| !event.data.is_empty()) {
            return Some(serde_json::from_str(&event.data).unwrap());
        }
    }
    None
}

#[tokio::test]
async fn the_page_is_self_contained() {
    let server = Server::guarded(Script::default(), Some("s3cret-key")).await;
    let (mut files, mut seen) = (vec!["/".to_owned()], 0);
    while let Some(path) = files.get(seen).cloned() {
        seen += 1;
        let response = server.get(&path).await;
        assert_eq!(response.status(), 200, "{path}");
        assert!(response.headers()[CONTENT_SECURITY_POLICY].to_str().unwrap().starts_with("default-src 'none'"));
        let kind = response.headers()[CONTENT_TYPE].to_str().unwrap().to_owned();
        let text = response.text().await.unwrap();
        for named in text.split(['"', '\'']).filter_map(|word| word.strip_prefix("page/").or(word.strip_prefix("./"))) {
            let named = format!("/page/{named}");
            if !files.contains(&named) {
                files.push(named);
            }
        }
        let is_foreign = |word: &str| word.contains("://") && !word.starts_with("http://www.w3.org/");
        assert!(kind == "image/svg+xml" || !text.split(['"', '\'', '(']).any(is_foreign), "{path}");
        let is_above_a_prefix = ["src=\"/", "href=\"/", "from \"/", "url(/"].iter().any(|link| text.contains(link));
        assert!(!is_above_a_prefix, "{path}");
        assert!(!text.contains("innerHTML") && !text.contains("eval("), "{path}");
    }
    assert_eq!(files.len(), 29, "{files:?}");
    assert_eq!(server.get("/page/routes.rs").await.status(), 401);
}

#[tokio::test]
async fn each_audience_gets_only_its_changes() {
    let server = Server::guarded(Script::default(), Some("s3cret-key")).await;
    server.script.overview.send_replace(overview(7));
    let request = server.request(Method::GET, MESH).header(AUTHORIZATION, "Bearer s3cret-key");
    let (mut owner, mut stranger) = (request.send().await.unwrap(), server.get(MESH).await);
    assert_eq!(next(&mut owner).await, Some(json!({"node/1": 7, "words": "desk"})));
    assert_eq!(next(&mut stranger).await, Some(json!({"node/1": 7})));
    server.script.overview.send_replace(overview(8));
    assert_eq!(
        [next(&mut owner).await, next(&mut stranger).await],
        [Some(json!({"node/1": 8})), Some(json!({"node/1": 8}))]
    );
    let wrong = server.request(Method::GET, MESH).header(AUTHORIZATION, "Bearer guess").send().await.unwrap();
    assert_eq!(wrong.status(), 401);
    // An open event stream does not delay a shutdown.
    let Server { stop, task, .. } = server;
    stop.send(()).unwrap();
    assert_eq!([next(&mut owner).await, next(&mut stranger).await], [None, None]);
    drop((owner, stranger));
    tokio::time::timeout(HANG, task).await.unwrap().unwrap();
}

#[tokio::test]
async fn markdown_is_parsed_for_key_holders_within_a_limit() {
    const MARKDOWN: &str = "/v1/coel/markdown";
    let server = Server::start(Script::default()).await;
    let parsed: Value = server.post(MARKDOWN, &json!({"text": "*a* <b>"})).await.json().await.unwrap();
    assert_eq!(parsed, json!({"nodes": [{"tag": "p", "children": [{"tag": "em", "children": ["a"]}, " <b>"]}]}));
    for refused in [json!({}), json!({"text": 1}), json!({"text": "a".repeat(300_000)})] {
        assert_eq!(server.post(MARKDOWN, &refused).await.status(), 400);
    }
    let guarded = Server::guarded(Script::default(), Some("s3cret-key")).await;
    assert_eq!(guarded.post(MARKDOWN, &json!({"text": "a"})).await.status(), 401);
}

#[tokio::test]
async fn without_a_key_the_dashboard_refuses_a_foreign_host() {
    let server = Server::start(Script::default()).await;
    server.script.overview.send_replace(overview(7));
    assert_eq!(next(&mut server.get(MESH).await).await, Some(json!({"node/1": 7, "words": "desk"})));
    for path in ["/", MESH] {
        let foreign = server.request(Method::GET, path).header(HOST, "evil.example").send().await.unwrap();
        assert_eq!(foreign.status(), 403, "{path}");
    }
}

#[tokio::test]
async fn dashboard_streams_are_evicted_for_requests() {
    let limits = Limits { connections: 1, ..timeouts().limits };
    let server = Server::with(Script::default(), Options::default(), Timeouts { limits, ..timeouts() }).await;
    server.script.overview.send_replace(overview(7));
    let mut looking = server.get(MESH).await;
    assert!(next(&mut looking).await.is_some());
    assert_eq!(server.post(CHAT, &chat_body(json!({}))).await.status(), 200);
    while let Ok(Some(_)) = looking.chunk().await {}
}
