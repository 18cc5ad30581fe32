//! Downloads that API clients start, with `--api-pull`.
//!
//! A client can name only a repository on this node's Hugging Face endpoint: never a folder, a bucket or another
//! server.

use coel_api::service::{ModelInfo, Pull, PullProgress, PullRefusal, ServiceError};
use coel_cloud::Location;
use coel_store::{ModelId, Update};
use futures::{FutureExt, TryFutureExt};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::catalog::progress::Report;
use crate::import::pull::pull_until;
use crate::import::{Importer, Until};

/// Pulls models for the API.
#[derive(Clone)]
pub(super) struct ApiPuller {
    pub importer: Importer,
}

impl ApiPuller {
    pub fn start(&self, name: &str) -> Result<Pull, PullRefusal> {
        let location = name.parse().ok().filter(Location::is_on_hub).ok_or(PullRefusal::NotOnHub)?;
        info!(%location, "pulling for an API client");
        let (sender, progress) = watch::channel(PullProgress::default());
        let name = name.strip_suffix(":latest").unwrap_or(name).to_owned();
        let outcome = self.clone().run(location, name, sender).map_err(|error| {
            let error = error.to_string();
            warn!(error, "the pull failed");
            ServiceError::Internal(error)
        });
        Ok(Pull { outcome: outcome.boxed(), progress })
    }

    async fn run(
        self,
        location: Location,
        name: String,
        progress: watch::Sender<PullProgress>,
    ) -> anyhow::Result<ModelInfo> {
        let report = move |report: Report| progress.send_modify(|progress| advance(progress, &report));
        let mut waits = self.importer.cloud.waits();
        // Pass no name, or the pull would rename a model that the mesh already has.
        let mut pulling = Box::pin(pull_until(&self.importer, &location, None, Until::Servable.into(), report.clone()));
        let model = loop {
            tokio::select! {
                pulled = &mut pulling => break pulled?,
                wait = waits.next() => report(wait.into()),
            }
        };
        let id = model.id.parse::<ModelId>()?;
        // Add the requested name as an alias, because clients look for it in the model list after the pull.
        if name != model.name {
            match self.importer.view.update_or_local(Update::Alias { name, model: Some(id) }).await {
                Ok(()) => self.importer.view.until_applied_everywhere().await,
                Err(error) => warn!(%error, "cannot add the pulled name as an alias"),
            }
        }
        Ok(model)
    }
}

/// Applies an import's progress report.
fn advance(progress: &mut PullProgress, report: &Report) {
    match report {
        Report::Step { phase, done, total } if phase.counts_bytes() => {
            progress.step = phase.name.to_string();
            progress.done_bytes = *done;
            progress.total_bytes = *total;
        }
        Report::Retry(notice) => progress.step.clone_from(notice),
        // Show the rest only while no download is running, or the display would alternate between them.
        _ if progress.done_bytes != progress.total_bytes => {}
        Report::Step { phase, .. } => progress.step = phase.name.to_string(),
        Report::Note(_) | Report::Message(_) => {
            let sentence = report.to_string();
            progress.step = sentence.split_once(',').map_or(&*sentence, |(first_clause, _)| first_clause).into();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bytes_move_the_progress_bar() {
        let mut progress = PullProgress::default();
        for (what, done, total, expected) in [
            ("pulling weights, bytes", 10, 40, ("pulling weights", 10, 40)),
            ("measuring experts, layers", 1, 6, ("pulling weights", 10, 40)),
            ("pulling weights, bytes", 40, 40, ("pulling weights", 40, 40)),
            ("measuring experts, layers", 5, 6, ("measuring experts", 40, 40)),
        ] {
            advance(&mut progress, &Report::decode(what, done, total));
            assert_eq!((progress.step.as_str(), progress.done_bytes, progress.total_bytes), expected);
        }
    }
}
