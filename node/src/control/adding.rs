//! Handles the requests that register a model: imports, pulls and restores.

use coel_api::service::ModelInfo;
use coel_cloud::{Location, Waits};
use futures::{FutureExt, TryFutureExt};
use serde_json::Value;

use super::Conversation;
use super::commands::run_with_progress;
use super::heap::on_heap;
use super::request::{Import, Pull};
use crate::catalog::progress::Report;
use crate::import::pull::pull_until;
use crate::import::restore::{self, restore_whole};
use crate::import::{AddOptions, ImportFailure, Importer, Until, import_until};

pub(super) async fn import(client: &mut Conversation, importer: &Importer, import: Import) -> anyhow::Result<Value> {
    let Import { dir, name, rungs, until } = import;
    run_with_progress(client, Waits::none(), |reporter| {
        import_until(importer, &dir, &rungs, name, until, reporter).map_err(anyhow::Error::from).boxed()
    })
    .await
}

pub(super) async fn pull(client: &mut Conversation, importer: &Importer, pull: Pull) -> anyhow::Result<Value> {
    let Pull { location, name, until, may_page, must_fit, .. } = pull;
    run_with_progress(client, importer.cloud.waits(), |reporter| {
        pull_until(importer, &location, name, AddOptions { until, may_page, must_fit }, reporter)
            .map_err(anyhow::Error::from)
            .boxed()
    })
    .await
}

/// Pulls the model that the node was started with. A failure is part of the result.
pub(super) async fn pull_for_node(
    client: &mut Conversation,
    importer: &Importer,
    location: Location,
) -> anyhow::Result<Value> {
    run_with_progress(client, importer.cloud.waits(), |reporter| {
        pull_until(importer, &location, None, Until::Servable.into(), reporter)
            .map(|pulled| Ok(pulled.map_err(ImportFailure::from)))
            .boxed()
    })
    .await
}

/// Unlike an import, it continues if the client disconnects, so that `gc` keeps every model's weights.
pub(super) async fn restore(
    client: &mut Conversation,
    importer: &Importer,
    name: Option<String>,
) -> anyhow::Result<ModelInfo> {
    let mut notes = Vec::new();
    let restored = on_heap(|| restore::restore(importer, name, &mut notes)).await;
    report_notes(client, notes).await;
    Ok(restored?)
}

pub(super) async fn restore_named(
    client: &mut Conversation,
    importer: &Importer,
    name: &str,
) -> anyhow::Result<ModelInfo> {
    let mut notes = Vec::new();
    let restored = on_heap(|| restore_whole(importer, name, &mut notes)).await;
    report_notes(client, notes).await;
    Ok(restored?)
}

async fn report_notes(client: &mut Conversation, notes: Vec<String>) {
    for note in notes {
        client.report(Report::Note(note)).await;
    }
}
