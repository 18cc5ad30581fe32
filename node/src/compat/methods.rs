//! Released methods that more general ones have superseded.

use std::path::Path;

use coel_cloud::Repository;
use coel_store::internal::Nesting;
use coel_store::{BlobEntry, NodeLabels, Precision};

use crate::catalog::cloud::checkpoint::{CloudCheckpoint, CloudError, HeaderRead, is_model_file};
use crate::catalog::registry::ModelMeta;
use crate::mesh::Quorum;

impl Quorum {
    /// Explains why the log cannot commit at the moment, and how to fix that. `None` if it can commit.
    pub fn missing(&self) -> Option<String> {
        self.why_missing(&NodeLabels::default())
    }

    /// Explains why the log cannot commit until a voter returns, and how to fix that. No election can help in that
    /// case, so callers should not wait. `None` if the quorum is not lost.
    pub fn lost(&self) -> Option<String> {
        self.why_lost(&NodeLabels::default())
    }
}

impl ModelMeta {
    /// The blobs that every node keeps, whatever experts it hosts: files, and the trunk at this precision. The manifest
    /// is not among them.
    pub fn fixed_blobs(&self, trunk: Precision) -> impl Iterator<Item = &BlobEntry> {
        let files = self.manifest.files.iter().map(|file| &file.blob);
        let nesting = Nesting::of(&self.manifest);
        let trunk = self.manifest.trunk.iter().flat_map(move |part| {
            let precision = nesting.nearest(&part.slices, trunk).0;
            nesting.blobs(&part.slices, precision).into_iter().flatten().map(|(_, blob)| blob)
        });
        files.chain(trunk)
    }
}

impl CloudCheckpoint {
    /// Reads the headers of `repository` into `folder`, which is recreated.
    ///
    /// # Errors
    /// [`CloudError`].
    pub async fn open(repository: Repository, folder: &Path) -> Result<Self, CloudError> {
        Self::open_with(repository, folder, is_model_file, HeaderRead::Ahead).await
    }
}
