//! Tests of a request's waits, on a mesh of one node that runs no tasks.

use std::path::Path;

use coel_store::{AdapterVersion, BlobId, ModelId, Update};
use futures::FutureExt;

use super::reload::ReloadWatch;
use super::*;
use crate::mesh::local::tests::{new_mesh, register};

const MODEL: ModelId = ModelId([1; 32]);

async fn view_of_model(folder: &Path) -> ModelView {
    let view = new_mesh(folder).await;
    view.model_view(register(&view, MODEL.0[0], "tiny").await)
}

fn requests(view: &ModelView) -> Requests {
    let (loaded, lifecycle) = (Loaded::default(), Lifecycle::default());
    let (imports, leader_report) = Default::default();
    let readiness = ModelReadiness { view: view.clone(), loaded: loaded.clone(), imports, leader_report };
    Requests::new(RequestHandles {
        view: view.clone(),
        quality: loaded.wire(),
        loaded,
        stages: None,
        caller: None,
        encoders: None,
        admitter: Admitter::new(readiness.clone(), lifecycle.clone()),
        readiness,
        answers: AnswerGate::default(),
        traffic: OwnTraffic::default(),
        metrics: Arc::default(),
        lifecycle,
        gate_biased: false,
        gate: OwnGate::default(),
        kv_tokens: 16,
        grows_kv: false,
        speculates: false,
        draft: None,
    })
}

#[tokio::test]
async fn a_wait_starts_over_only_for_a_working_reload_of_its_model() {
    let folder = tempfile::tempdir().unwrap();
    let view = view_of_model(folder.path()).await;
    let mut reload = ReloadWatch::new(&view);
    view.offer().for_model(ModelId([2; 32])).set_changing_device(true);
    assert!(!reload.check());
    view.offer().set_changing_device(true);
    view.offer().set_progress(2, 1, Some("the disk is full"));
    assert!(!reload.check());
    view.offer().set_progress(2, 1, None);
    assert!(reload.check());
    view.offer().set_changing_device(false);
    assert!(reload.check(), "the new stage may not be known yet");
    assert!(!ReloadWatch::new(&view).check());
}

#[tokio::test]
async fn a_request_waits_for_the_tasks_of_a_model_with_adapters() {
    let folder = tempfile::tempdir().unwrap();
    let view = view_of_model(folder.path()).await;
    let requests = requests(&view);
    // This skips the wait for the tokenizer's files, which do not exist.
    requests.node.lifecycle.stop();
    assert!(requests.wait_for_tokenizer().now_or_never().is_some());

    let versions = vec![AdapterVersion::new(BlobId([3; 32]), 1, 1, 0)];
    view.update(Update::Adapter { model: MODEL, name: "poet".into(), expect: Vec::new(), versions }).await.unwrap();
    view.watch_mesh().wait_for(|state| !state.deployment(MODEL).adapters.is_empty()).await.map(drop).unwrap();
    assert!(requests.wait_for_tokenizer().now_or_never().is_none());
}

#[tokio::test]
async fn a_model_that_is_gone_does_not_hide_the_others() {
    let folder = tempfile::tempdir().unwrap();
    let gone = view_of_model(folder.path()).await.model_view(ModelId([2; 32]));
    gone.log().leader().wait_for(Option::is_some).await.map(drop).unwrap();
    let requests = requests(&gone);
    assert_eq!(requests.node().readiness.now().waiting_for.as_deref(), Some("the model has been removed"));
}
