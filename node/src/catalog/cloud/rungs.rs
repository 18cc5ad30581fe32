//! Opens the remote files of a ladder, which keep downloading after the pull command has ended.
//!
//! The pull command's credentials stay in this process's memory, and are used for these files only.

use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_cloud::{Location, Problem};
use coel_os::sync::lock;
use coel_store::{BlobEntry, Blobs, ModelId};
use coel_weights::parts::PartKind;

use super::checkpoint::{CloudCheckpoint, CloudError, HeaderRead};
use super::ranges::{FillError, RangesError};
use super::{CloudModels, OriginError};

/// Time for which an access denial is cached. Otherwise each expert would cost a rate-limited request.
const DENIAL_TTL: Duration = Duration::from_secs(10);

/// The server has denied this node access to a rung.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{problem}; repeat the pull with {credentials} on that node, or restart the node with {credentials}")]
pub(crate) struct Denial {
    problem: Problem,
    /// The credentials that the source requires, as named in the message.
    credentials: &'static str,
}

impl CloudModels {
    /// Makes the node read this rung of `model` with the endpoints and credentials of `self`.
    pub(crate) fn keep_credentials(&self, model: ModelId, rung: Location) {
        lock(&self.node.pulled_with).insert(rung, (model, self.client.clone()));
    }

    pub(crate) fn forget_credentials(&self, model: ModelId) {
        lock(&self.node.pulled_with).retain(|_, (owner, _)| *owner != model);
    }

    /// The client that reads this rung.
    pub(crate) fn for_rung(&self, rung: &Location) -> Self {
        let client = lock(&self.node.pulled_with).get(rung).map_or(&self.client, |(_, client)| client).clone();
        Self { node: self.node.clone(), client }
    }

    /// Like [`Self::open`], but does not read ahead into the weights after the header, because a peer may already have
    /// them.
    pub(crate) async fn open_rung(&self, rung: &Location) -> Result<Arc<CloudCheckpoint>, OriginError> {
        if let Some((_, denial)) = lock(&self.client.refusals).get(rung).filter(|(at, _)| at.elapsed() < DENIAL_TTL) {
            return Err(OriginError::Denied(denial.clone()));
        }
        self.open_by(rung, HeaderRead::Exact).await.map_err(|error| match error {
            CloudError::Cloud(error) => self.explain(rung, &error),
            error => error.into(),
        })
    }

    /// [Downloads](CloudCheckpoint::download) `parts` from the `checkpoint` that [`Self::open_rung`] has returned.
    pub(crate) async fn download_rung(
        &self,
        rung: &Location,
        checkpoint: &CloudCheckpoint,
        blobs: &Arc<Blobs>,
        parts: Vec<(PartKind, BlobEntry)>,
    ) -> Result<(), OriginError> {
        let Err(error) = checkpoint.download(blobs, parts).await else { return Ok(()) };
        self.forget(rung);
        Err(match error {
            RangesError::Fill(FillError::Cloud(error)) => self.explain(rung, &error),
            error => OriginError::Ranges(Box::new(error)),
        })
    }

    /// Adds the remedy to a rung's access denial, and caches the denial briefly.
    pub(super) fn explain(&self, rung: &Location, error: &coel_cloud::Error) -> OriginError {
        let problem @ (Problem::Gated | Problem::Denied { .. }) = error.problem() else {
            return CloudError::Cloud(error.clone()).into();
        };
        let credentials = if rung.is_on_hub() { "HF_TOKEN" } else { "credentials" };
        let denial = Denial { problem: problem.clone(), credentials };
        // Drop the cached checkpoint, so that the next attempt reads the token file again.
        self.opened().remove(rung);
        lock(&self.client.refusals).insert(rung.clone(), (Instant::now(), denial.clone()));
        OriginError::Denied(denial)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use coel_cloud::Environment;
    use coel_cloud::testing::{COMMIT, Hub};
    use coel_weights::gguf::Header;

    use super::*;

    #[tokio::test]
    async fn rung_uses_its_pull_token_and_reads_only_its_header() {
        let served = Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/tests/gguf");
        let (hub, dir) = (Hub::start("coel/tiny", &served).await.unwrap(), tempfile::tempdir().unwrap());
        hub.require_token("command");
        let process = CloudModels::new(dir.path().into());
        let [node, command] = ["node", "command"].map(|token| {
            let variables =
                [("HF_ENDPOINT", hub.endpoint()), ("HF_TOKEN", token.into()), ("HF_HUB_OFFLINE", "0".into())];
            process.for_command(&Environment::new(variables))
        });
        let [rung, other] =
            ["granite-moe", "other"].map(|it| format!("coel/tiny@{COMMIT}:{it}.gguf").parse::<Location>().unwrap());
        let refusal = async |at: &Location| node.for_rung(at).open_rung(at).await.err().map(|error| error.to_string());
        for _ in 0..100 {
            assert!(refusal(&rung).await.unwrap().contains("repeat the pull with HF_TOKEN"));
        }
        assert_eq!(hub.requests().len(), 2, "one with the rejected token, and one without");

        let model = ModelId([1; 32]);
        command.keep_credentials(model, rung.clone());
        assert_eq!(refusal(&rung).await, None);
        let file = std::fs::read(served.join("granite-moe.gguf")).unwrap();
        let header_bytes = Header::parse(&file, file.len() as u64).unwrap().bytes;
        let ranges = Vec::from_iter(hub.requests().into_iter().filter_map(|mut it| it.headers.remove("range")));
        assert!(ranges.len() < 50 && ranges.last().unwrap().ends_with(&format!("-{}", header_bytes - 1)), "{ranges:?}");

        assert!(refusal(&other).await.unwrap().contains("denied"));
        node.forget_credentials(model);
        assert!(refusal(&rung).await.unwrap().contains("denied"));
    }

    #[tokio::test]
    async fn a_denial_during_a_download_has_its_remedy_and_is_cached() {
        let served = Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/tests/gguf");
        let hub = Hub::start("coel/tiny", &served).await.unwrap();
        hub.require_token("old");
        let dir = tempfile::tempdir().unwrap();
        let blobs = Arc::new(Blobs::open(dir.path().join("blobs")).unwrap());
        let variables = [("HF_ENDPOINT", hub.endpoint()), ("HF_TOKEN", "old".into()), ("HF_HUB_OFFLINE", "0".into())];
        let cloud = CloudModels::new(dir.path().join("cloud")).for_command(&Environment::new(variables));
        let rung: Location = format!("coel/tiny@{COMMIT}:granite-moe.gguf").parse().unwrap();
        let checkpoint = cloud.open_rung(&rung).await.unwrap();
        let part = checkpoint.parts().iter().find(|part| part.expert().is_some()).unwrap();
        let pending = BlobEntry { bytes: part.header().len() as u64 + part.data_bytes(), ..BlobEntry::default() };

        // The token is revoked, and the signed URL that was resolved with it expires.
        hub.require_token("new");
        hub.expire_signatures();
        let downloaded = cloud.download_rung(&rung, &checkpoint, &blobs, vec![(part.kind.clone(), pending)]).await;
        let error = downloaded.unwrap_err();
        assert!(error.to_string().contains("repeat the pull with HF_TOKEN"), "{error}");

        let requests = hub.requests().len();
        assert!(matches!(cloud.open_rung(&rung).await, Err(OriginError::Denied(_))));
        assert_eq!(hub.requests().len(), requests);
    }
}
