//! The client and the server of the control socket, tested against each other.

use std::assert_matches;
use std::path::{Path, PathBuf};

use super::request::{Import, RequestLine};
use super::{ControlError, ControlRequest, Listener, NodeFile, Reply, Scope};
use crate::catalog::progress::{Phase, Report};
use crate::import::Until;

fn listen(data: &Path) -> Listener {
    let socket = data.join("node.sock");
    let listener = Listener::bind(&socket).unwrap();
    let file = NodeFile {
        pid: std::process::id(),
        peer_id: "p".into(),
        name: "n".into(),
        api: "http://x".into(),
        socket,
        is_temporary: false,
    };
    file.write(data).unwrap();
    listener
}

/// A node that reads one request and sends `replies`.
async fn node(data: &Path, replies: Vec<Reply>) -> tokio::task::JoinHandle<Option<ControlRequest>> {
    let mut listener = listen(data);
    tokio::spawn(async move {
        let mut conversation = listener.next().await;
        let request = conversation.read().await;
        for reply in replies {
            conversation.say(&reply).await;
        }
        request
    })
}

#[tokio::test]
async fn progress_comes_before_the_result() {
    let data = tempfile::tempdir().unwrap();
    let progress = Reply::Progress { what: "experts".into(), done: 3, total: 9 };
    let node = node(data.path(), vec![progress, Reply::Done("coel1abc".into())]).await;
    let mut seen = Vec::new();
    let request = ControlRequest::Invite { uses: 2, ttl_s: 60 };
    let line: String = Scope::from(data.path()).follow(request, |report| seen.push(report)).await.unwrap();
    assert_eq!((line.as_str(), seen), ("coel1abc", vec![Report::step(&Phase::new("experts"), 3, 9)]));
    assert_matches!(node.await.unwrap(), Some(ControlRequest::Invite { uses: 2, ttl_s: 60 }));
}

#[tokio::test]
async fn a_refusal_is_distinguished_from_a_closed_connection() {
    let data = tempfile::tempdir().unwrap();
    let refused = node(data.path(), vec![Reply::Failed("no quorum".into())]).await;
    let error = Scope::from(data.path()).ask::<String>(ControlRequest::Leave).await.unwrap_err();
    assert_matches!(error, ControlError::Refused(reason) if reason == "no quorum");
    refused.await.unwrap();
    let silent = node(data.path(), vec![]).await;
    let error = Scope::from(data.path()).ask::<String>(ControlRequest::Leave).await.unwrap_err();
    assert!(matches!(error, ControlError::Broken(_)), "{error}");
    silent.await.unwrap();
}

/// The requests of a node that has no ladders.
#[derive(serde::Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
enum OlderRequest {
    Import,
}

#[tokio::test]
async fn rungs_reach_the_node_and_an_older_one_refuses_them() {
    let data = tempfile::tempdir().unwrap();
    let rungs = vec![PathBuf::from("/b.gguf")];
    let import = Import { dir: "/a.gguf".into(), name: None, rungs: rungs.clone(), until: Until::Servable };
    let ask = || Scope::new(data.path(), "tiny").ask::<()>(ControlRequest::import(import.clone()));
    let mut listener = listen(data.path());
    let older = async { listener.next().await.read::<OlderRequest>().await };
    let (read, refused) = tokio::join!(older, ask());
    assert!(read.is_none() && refused.unwrap_err().to_string().contains("older release"));
    let read = async { listener.next().await.read::<RequestLine>().await.unwrap() };
    let (RequestLine { request, model }, _) = tokio::join!(read, ask());
    assert_matches!(&request, ControlRequest::ImportLadder(read) if read.rungs == rungs);
    assert_eq!(model.as_deref(), Some("tiny"));
}

#[tokio::test]
async fn a_node_in_this_process_has_logged_its_retries_but_not_why_a_load_waits() {
    let _log = tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(std::io::sink).finish());
    let data = tempfile::tempdir().unwrap();
    let retry = Report::Retry("Waiting 2.0 s to retry (attempt 2 of 5): the server is busy".into());
    let reason = Report::Message("Waiting for memory for tiny.".into());
    let pull = ControlRequest::ModelPull { location: "org/name".parse().unwrap() };
    let load = ControlRequest::ModelLoad { pin: None };
    for (request, report, expected) in [(pull, retry, vec![]), (load, reason.clone(), vec![reason])] {
        let mut listener = listen(data.path());
        let node = async {
            let mut conversation = listener.next().await;
            conversation.read::<RequestLine>().await.unwrap();
            conversation.report(report).await;
            conversation.say(&Reply::Done(().into())).await;
        };
        let mut shown = Vec::new();
        let command = Scope::from(data.path()).follow::<()>(request, |report| shown.push(report));
        tokio::join!(node, command).1.unwrap();
        assert_eq!(shown, expected);
    }
}

#[tokio::test]
async fn a_missing_node_is_reported_with_the_remedy() {
    let data = tempfile::tempdir().unwrap();
    let error = Scope::from(data.path()).ask::<String>(ControlRequest::Status).await.unwrap_err();
    assert!(error.to_string().contains("coel up --data"), "{error}");
}
