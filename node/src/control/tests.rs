//! The client and the server of the control socket, tested against each other.

use std::path::{Path, PathBuf};

use coel_cloud::Environment;

use super::settings::SettingsRequest;
use super::{ControlError, Incoming, Line, Listener, NodeFile, Reply, Request, ask, ask_settings, ask_to_add};

async fn node(data: &Path, replies: Vec<Reply>) -> tokio::task::JoinHandle<Option<Request>> {
    let socket = data.join("node.sock");
    let mut listener = Listener::bind(&socket).unwrap();
    let file = NodeFile { pid: 1, peer_id: "p".into(), name: "n".into(), api: "http://x".into(), socket };
    file.write(data).unwrap();
    tokio::spawn(async move {
        let mut conversation = listener.next().await;
        let request = conversation.request().await;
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
    let request = Request::Invite { uses: 2, ttl_s: 60 };
    let line: String =
        ask(data.path(), &request, |what, done, total| seen.push((what.to_owned(), done, total))).await.unwrap();
    assert_eq!((line.as_str(), seen), ("coel1abc", vec![("experts".to_owned(), 3, 9)]));
    assert_eq!(node.await.unwrap(), Some(request));
}

#[tokio::test]
async fn a_refusal_is_distinguished_from_a_closed_connection() {
    let data = tempfile::tempdir().unwrap();
    let refused = node(data.path(), vec![Reply::Failed("no quorum".into())]).await;
    let error = ask::<String>(data.path(), &Request::Leave, |_, _, _| ()).await.unwrap_err();
    assert!(matches!(error, ControlError::Refused(reason) if reason == "no quorum"));
    refused.await.unwrap();
    let silent = node(data.path(), vec![]).await;
    let error = ask::<String>(data.path(), &Request::Leave, |_, _, _| ()).await.unwrap_err();
    assert!(matches!(error, ControlError::Broken(_)), "{error}");
    silent.await.unwrap();
}

#[test]
fn settings_requests_are_recognized_by_their_tag() {
    for request in [
        SettingsRequest::Settings,
        SettingsRequest::Replicas { count: 3 },
        SettingsRequest::Freeze { frozen: true },
        SettingsRequest::Context { tokens: 8192 },
    ] {
        let line = serde_json::to_string(&request).unwrap();
        assert_eq!(Incoming::parse(&line).unwrap(), Incoming::Settings(request));
    }
    assert_eq!(Incoming::parse(r#"{"do": "status"}"#).unwrap(), Incoming::Request(Request::Status));
    let error = Incoming::parse(r#"{"do": "replicas", "count": 300}"#).unwrap_err();
    assert!(error.to_string().contains("300"), "{error}");
}

#[tokio::test]
async fn a_node_without_settings_requests_is_recognized() {
    let data = tempfile::tempdir().unwrap();
    let older = node(data.path(), vec![]).await;
    assert_eq!(ask_settings(data.path().into(), SettingsRequest::Settings).await.unwrap(), None);
    assert_eq!(older.await.unwrap(), None);
}

#[tokio::test]
async fn rungs_reach_the_node_and_an_older_one_refuses_them() {
    let (data, rungs) = (tempfile::tempdir().unwrap(), [PathBuf::from("/b.gguf")]);
    let request = Request::Import { dir: "/a.gguf".into(), name: None };
    let ask = || ask_to_add::<()>(data.path(), &request, &rungs, crate::import::Until::Servable.into(), |_, _, _| ());
    let older = node(data.path(), vec![]).await;
    assert!(ask().await.unwrap_err().to_string().contains("older release"));
    older.await.unwrap();
    let mut listener = Listener::bind(&data.path().join("node.sock")).unwrap();
    let read = async {
        let mut conversation = listener.next().await;
        (conversation.read(Incoming::parse).await, conversation.rungs.clone())
    };
    assert_eq!(tokio::join!(read, ask()).0, (Some(Incoming::Request(request.clone())), rungs.to_vec()));
}

#[test]
fn variables_do_not_affect_request_parsing() {
    let request = Request::Pull { location: "org/name".parse().unwrap(), name: None };
    let environment = Environment::new([("HF_TOKEN", "secret")]);
    let line = serde_json::to_string(&Line { request: &request, environment: Some(&environment) }).unwrap();
    assert_eq!(serde_json::from_str::<Request>(&line).unwrap(), request);
    assert!(line.ends_with(r#""environment":{"HF_TOKEN":"secret"}}"#), "{line}");
}

#[tokio::test]
async fn a_missing_node_is_reported_with_the_remedy() {
    let data = tempfile::tempdir().unwrap();
    let error = ask::<String>(data.path(), &Request::Status, |_, _, _| ()).await.unwrap_err();
    assert!(error.to_string().contains("coel up --data"), "{error}");
}
