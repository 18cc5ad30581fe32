//! Named keys, and the refusal of plain HTTP from other machines.

use coel_store::TokenHash;

use super::models::read_repeated;
use super::*;
use crate::http::keys::{KeyScope, NamedKeys};
use crate::http::origin::Endpoints;
use crate::http::tls::Unencrypted;
use crate::service::Audience;

const OWN: &str = "own-key";
const FULL: &str = "sk-coel-full";
const LIMITED: &str = "sk-coel-limited";

#[derive(Default)]
struct Ring {
    scopes: Mutex<BTreeMap<TokenHash, KeyScope>>,
    uses: Mutex<Vec<TokenHash>>,
}

impl Ring {
    fn remove(&self, key: &str) {
        self.scopes.lock().unwrap().remove(&TokenHash::of(key.as_bytes()));
    }
}

impl NamedKeys for Ring {
    fn scope(&self, hash: &TokenHash) -> Option<KeyScope> {
        self.scopes.lock().unwrap().get(hash).copied()
    }

    fn name(&self, hash: &TokenHash) -> Option<String> {
        self.scope(hash).map(|scope| format!("{scope:?}"))
    }

    fn note_use(&self, hash: &TokenHash) {
        self.uses.lock().unwrap().push(*hash);
    }
}

async fn start(own: Option<&str>, requires_key: bool) -> (Server, Arc<Ring>) {
    let keys = [(FULL, KeyScope::Full), (LIMITED, KeyScope::Inference)];
    let scopes = keys.map(|(key, scope)| (TokenHash::of(key.as_bytes()), scope));
    let ring = Arc::new(Ring { scopes: Mutex::new(scopes.into()), ..Ring::default() });
    let options = Options { auth: Auth::new(own, &[]), ..Options::default() };
    let protection = Protection { keys: Some(ring.clone()), requires_key, tls: None };
    (Server::protected(Script::default(), options, protection, timeouts()).await, ring)
}

async fn send(server: &Server, key: &str, method: Method, path: &str, body: Value) -> (u16, Value) {
    let request = server.request(method, path).bearer_auth(key);
    let request = if body.is_null() { request } else { request.json(&body) };
    let response = request.send().await.unwrap();
    (response.status().as_u16(), response.json().await.unwrap_or_default())
}

async fn status(server: &Server, key: &str, path: &str) -> u16 {
    send(server, key, Method::GET, path, Value::Null).await.0
}

#[tokio::test]
async fn a_removed_key_is_refused_even_if_the_node_needs_no_key() {
    for (own, requires_key, own_status, stranger_status) in
        [(Some(OWN), false, 200, 401), (None, true, 401, 401), (None, false, 200, 200)]
    {
        let (server, ring) = start(own, requires_key).await;
        assert_eq!(server.get("/v1/models").await.status(), stranger_status);
        assert_eq!(status(&server, "placeholder", "/v1/models").await, stranger_status);
        assert_eq!(status(&server, OWN, "/v1/models").await, own_status);
        assert_eq!(status(&server, FULL, "/v1/models").await, 200);
        let as_anthropic = server.request(Method::GET, "/v1/models").header("x-api-key", FULL);
        assert_eq!(as_anthropic.send().await.unwrap().status(), 200);
        assert_eq!(*ring.uses.lock().unwrap(), [TokenHash::of(FULL.as_bytes()); 2]);
        ring.remove(FULL);
        assert_eq!(status(&server, FULL, "/v1/models").await, 401);
        assert_eq!(status(&server, LIMITED, "/v1/models").await, 200);
    }
}

#[tokio::test]
async fn a_key_limited_to_inference_is_not_told_why_a_reply_waits() {
    let (_, ring) = start(None, true).await;
    let readiness = Readiness { ready: false, waiting_for: Some("lap is down".into()), ..Script::default().readiness };
    let script = Script { readiness, holds: true, ..Script::saying(paris(None)[..1].to_vec()) };
    let protection = Protection { keys: Some(ring), ..Protection::default() };
    let server = Server::protected(script, Options::default(), protection, timeouts()).await;
    let body = text_body(json!({"stream": true, "stream_options": {"include_progress": true}}));
    for (key, reason) in [(FULL, "lap is down"), (LIMITED, "the model is not ready")] {
        let mut response = server.request(Method::POST, TEXT).bearer_auth(key).json(&body).send().await.unwrap();
        let seen = read_repeated(&mut response, "waiting_for").await;
        assert!(seen.contains(&format!(r#""waiting_for":"{reason}""#)), "{seen}");
    }
}

#[tokio::test]
async fn a_key_limited_to_inference_is_not_told_the_cause_of_a_server_error() {
    let (_, ring) = start(None, true).await;
    let cause = || "cannot read /srv/m.gguf on lap".to_owned();
    for (error, expected) in [
        (ServiceError::NotReady(cause()), 503),
        (ServiceError::MissingExperts(cause()), 503),
        (ServiceError::Internal(cause()), 500),
    ] {
        let protection = Protection { keys: Some(ring.clone()), ..Protection::default() };
        let server = Server::protected(Script::refusing(error), Options::default(), protection, timeouts()).await;
        for (key, is_told) in [(FULL, true), (LIMITED, false)] {
            for path in [CHAT, "/v1/messages", "/api/chat"] {
                let (status, reply) = send(&server, key, Method::POST, path, chat_body(json!({}))).await;
                assert_eq!((status, reply.to_string().contains("m.gguf")), (expected, is_told), "{path}: {reply}");
            }
        }
    }
}

/// The keys of a node that was off while [`FULL`] was removed.
struct Stale(Arc<Ring>);

impl NamedKeys for Stale {
    fn scope(&self, hash: &TokenHash) -> Option<KeyScope> {
        self.0.scope(hash)
    }

    fn name(&self, hash: &TokenHash) -> Option<String> {
        self.0.name(hash)
    }

    fn note_use(&self, _: &TokenHash) {}

    fn until_current(&self) -> BoxFuture<'_, ()> {
        async { self.0.remove(FULL) }.boxed()
    }
}

#[tokio::test]
async fn a_named_key_is_looked_up_only_once_the_keys_are_current() {
    let (_, ring) = start(None, true).await;
    let protection = Protection { keys: Some(Arc::new(Stale(ring))), ..Protection::default() };
    let server = Server::protected(Script::default(), Options::default(), protection, timeouts()).await;
    assert_eq!(status(&server, FULL, "/v1/models").await, 401);
    assert_eq!(status(&server, LIMITED, "/v1/models").await, 200);
}

#[tokio::test]
async fn a_forwarded_request_needs_a_key_except_for_the_public_routes() {
    let (server, _) = start(None, false).await;
    let forwarded = |path| server.request(Method::GET, path).header("x-forwarded-for", "192.0.2.7");
    for (path, expected) in [("/v1/models", 401), ("/healthz", 200), ("/readyz", 200), ("/page/page.js", 200)] {
        assert_eq!(forwarded(path).send().await.unwrap().status(), expected, "{path}");
        assert_eq!(forwarded(path).basic_auth("ada", Some(FULL)).send().await.unwrap().status(), 200, "{path}");
    }
}

#[tokio::test]
async fn a_named_key_owns_its_cached_prompts_in_every_dialect() {
    let (server, _) = start(Some(OWN), false).await;
    for route in
        ["/v1/chat/completions", "/v1/completions", "/v1/responses", "/v1/messages", "/api/chat", "/api/generate"]
    {
        for (key, is_named) in [(FULL, true), (LIMITED, true), (OWN, false)] {
            let mut body = client_fields::base(route);
            body["model"] = "tiny".into();
            let (status, reply) = send(&server, key, Method::POST, route, body).await;
            assert_eq!(status, 200, "{route}: {reply}");
            let owner = server.script.options.lock().unwrap().owner;
            assert_eq!(owner, is_named.then(|| TokenHash::of(key.as_bytes()).0), "{route}");
        }
    }
}

#[tokio::test]
async fn a_limited_key_runs_requests_and_manages_nothing() {
    for own in [Some(OWN), None] {
        let (server, _) = start(own, false).await;
        let post = async |path: &str, body: Value| send(&server, LIMITED, Method::POST, path, body).await;
        let messages = json!([{"role": "user", "content": "Hi"}]);
        assert_eq!(post("/v1/chat/completions", json!({"model": "tiny", "messages": messages})).await.0, 200);
        assert_eq!(status(&server, LIMITED, "/v1/coel/nodes").await, 200);
        let (_, listed) = send(&server, FULL, Method::GET, "/v1/coel/requests", Value::Null).await;
        assert_eq!(listed["requests"][0]["key"], "Inference");
        for path in ["/v1/coel/requests", "/v1/coel/requests/?id=0"] {
            assert_eq!(status(&server, LIMITED, path).await, 403, "{path}");
        }
        assert_eq!(status(&server, FULL, "/metrics").await, 200);
        let (code, reply) = send(&server, LIMITED, Method::GET, "//metrics/", Value::Null).await;
        assert_eq!((code, &reply["error"]["code"]), (403, &json!("insufficient_permissions")));
        assert_eq!(
            post("/api/pull", json!({"model": "a/b"})).await.1["error"].to_string().matches("limited").count(),
            1
        );
        for path in ["/api/generate", "/api/chat", "/api/embed"] {
            assert_eq!(post(path, json!({"model": "tiny", "keep_alive": 0})).await.0, 403, "{path}");
        }
        let chat = json!({"model": "tiny", "messages": messages, "keep_alive": 0, "stream": false});
        let (code, reply) = post("/api/chat", chat).await;
        assert_eq!((code, &reply["coel"]["ignored"]), (200, &json!(["keep_alive (no effect)"])));
        assert!(server.script.unloaded.borrow().is_empty());
    }
}

#[tokio::test]
async fn the_dashboard_shows_a_limited_key_no_names_and_ends_for_a_removed_one() {
    let (server, ring) = start(Some(OWN), false).await;
    let publish = |speed: u32| {
        let mut overview = Overview::default();
        overview.put("speed", Audience::Anyone, &speed);
        overview.put("words", Audience::KeyHolders, &"desk");
        server.script.overview.send_replace(Arc::new(overview));
    };
    publish(7);
    let follow = async |key: &str| server.request(Method::GET, "/v1/coel/mesh").bearer_auth(key).send().await.unwrap();
    let mut limited = follow(LIMITED).await;
    let mut full = follow(FULL).await;
    for (stream, shows_names) in [(&mut limited, false), (&mut full, true)] {
        let mut seen = String::new();
        while !seen.contains("speed") {
            seen += str::from_utf8(&stream.chunk().await.unwrap().unwrap()).unwrap();
        }
        assert_eq!(seen.contains("desk"), shows_names, "{seen}");
    }
    ring.remove(FULL);
    publish(8);
    assert!(!full.text().await.unwrap().contains("speed"));

    // An idle node has no news, and ends the stream all the same.
    let mut idle = follow(LIMITED).await;
    let first_news = idle.chunk().await.unwrap().unwrap();
    assert!(str::from_utf8(&first_news).unwrap().contains("speed"));
    ring.remove(LIMITED);
    tokio::time::timeout(HANG, idle.text()).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_stored_response_belongs_to_its_key() {
    for own in [Some(OWN), None] {
        let (server, _) = start(own, false).await;
        let create = async |key: &str, body: Value| send(&server, key, Method::POST, "/v1/responses", body).await;
        for (owner, others) in [(LIMITED, [FULL, OWN]), (OWN, [FULL, LIMITED])] {
            let (_, response) = create(owner, json!({"model": "tiny", "input": "Hi"})).await;
            let path = format!("/v1/responses/{}", response["id"].as_str().unwrap());
            let continued = json!({"model": "tiny", "input": "And?", "previous_response_id": response["id"]});
            let reference = json!({"type": "item_reference", "id": response["output"][0]["id"]});
            let input = json!([reference, {"role": "user", "content": "And?"}]);
            let referring = json!({"model": "tiny", "input": input});
            for (key, expected) in [(others[0], 404), (others[1], 404), (owner, 200)] {
                assert_eq!(status(&server, key, &path).await, expected, "{key}");
                assert_eq!(create(key, continued.clone()).await.0, expected, "{key}");
                assert_eq!(create(key, referring.clone()).await.0, expected, "{key}");
                assert_eq!(send(&server, key, Method::DELETE, &path, Value::Null).await.0, expected, "{key}");
            }
        }
    }
}

#[tokio::test]
async fn with_a_certificate_plain_http_is_served_only_to_this_machine() {
    let direct = Direct::new(Script::default());
    for (client, is_encrypted, expected) in
        [("192.0.2.8", true, 200), ("192.0.2.8", false, 400), ("192.0.2.7", false, 200), ("127.0.0.1", false, 200)]
    {
        let endpoints = Endpoints { client: client.parse().unwrap(), server: "192.0.2.7".parse().unwrap() };
        let request = Request::builder().uri("/v1/models").extension(endpoints);
        let request = if is_encrypted { request } else { request.extension(Unencrypted) };
        let response = direct.router.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
        assert_eq!(response.status(), expected, "{client}");
        let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
        assert_eq!(str::from_utf8(&body).unwrap().contains("https://"), expected == 400);
    }
}
