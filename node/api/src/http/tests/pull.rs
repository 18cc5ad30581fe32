//! `/api/pull`: models that are present, progress, failures and cancellation.

use tokio::time::timeout;

use super::ollama::parse;
use super::*;
use crate::service::PullProgress;

const PULL: &str = "/api/pull";

/// Allows one pull, which reports 1 of 4 bytes until its outcome is sent through the returned sender.
fn allow_pull(server: &Server) -> oneshot::Sender<Result<ModelInfo, ServiceError>> {
    let (end, outcome) = oneshot::channel();
    let (_, progress) = watch::channel(PullProgress { step: "pulling weights".into(), done_bytes: 1, total_bytes: 4 });
    *server.script.pull.lock().unwrap() = Some(Ok(Pull { outcome: outcome.map(Result::unwrap).boxed(), progress }));
    end
}

#[tokio::test]
async fn a_model_that_the_mesh_has_is_not_downloaded() {
    let aliases = [("llama3:8b".into(), "5eed".into())].into();
    let server = Server::start(Script { aliases, ..Script::default() }).await;
    for name in ["tiny:latest", "llama3:8b", "hf.co/owner/large:latest"] {
        let whole = json_of(server.post(PULL, &json!({"name": name, "stream": false})).await).await;
        assert_eq!(whole, json!({"status": "success"}));
        let lines = parse(&server.post(PULL, &json!({"model": name})).await.text().await.unwrap());
        assert_eq!(lines, [json!({"status": "pulling manifest"}), whole]);
    }
}

#[tokio::test]
async fn progress_is_streamed_and_repeated_until_the_model_is_registered() {
    let server = Server::start(Script::default()).await;
    let end = allow_pull(&server);
    let (mut response, mut text) = (server.post(PULL, &json!({"model": "owner/new"})).await, String::new());
    while text.lines().count() < 3 {
        text += str::from_utf8(&response.chunk().await.unwrap().unwrap()).unwrap();
    }
    server.script.pulled.lock().unwrap().push(model("1", "owner/new"));
    end.send(Ok(model("1", "owner/new"))).unwrap();
    let mut lines = parse(&(text + &response.text().await.unwrap()));
    lines.dedup();
    let digest = lines[1]["digest"].as_str().unwrap();
    let at = |bytes: u64| json!({"status": "pulling weights", "digest": digest, "total": 4, "completed": bytes});
    assert_eq!(lines, [json!({"status": "pulling manifest"}), at(1), at(4), json!({"status": "success"})]);
}

#[tokio::test]
async fn a_failed_pull_is_reported_in_the_status_or_the_last_line() {
    let server = Server::start(Script::default()).await;
    let failed = Err(ServiceError::Internal("the disk is full".into()));
    for (outcome, status, words) in [(failed, 500, "the disk is full"), (Ok(model("5eed", "tiny")), 409, "use 'tiny'")]
    {
        for is_streamed in [true, false] {
            allow_pull(&server).send(outcome.clone()).unwrap();
            let response = server.post(PULL, &json!({"model": "owner/new", "stream": is_streamed})).await;
            assert_eq!(response.status(), if is_streamed { 200 } else { status });
            let last = parse(&format!("{}\n", response.text().await.unwrap().trim_end())).pop().unwrap();
            assert!(last["error"].as_str().unwrap().contains(words), "{last}");
        }
    }
}

#[test]
fn a_mesh_without_models_advises_a_pull() {
    let unknown = ServiceError::UnknownModel { asked: "llama3".into(), known: Vec::new() };
    assert!(unknown.to_string().ends_with("registered: none (add one with `coel pull ORG/NAME`)"), "{unknown}");
}

#[tokio::test]
async fn a_pull_is_cancelled_by_a_disconnect_or_a_shutdown() {
    let (server, body) = (Server::start(Script::default()).await, json!({"model": "owner/new"}));
    let mut end = allow_pull(&server);
    drop(server.post(PULL, &body).await);
    timeout(HANG, end.closed()).await.unwrap();

    let mut end = allow_pull(&server);
    let response = server.post(PULL, &body).await;
    server.stop.send(()).unwrap();
    assert!(response.text().await.unwrap().contains("shutting down"));
    timeout(HANG, end.closed()).await.unwrap();
}
