//! The part of a [`Report`] that says where the weights came from and went.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{Did, Report};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Details {
    /// The model's name, unless the task covered several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// The bytes that the task downloaded from each peer and cloud location.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sources: BTreeMap<String, u64>,
    /// The bytes of fetched blobs that no entry of `sources` counts, because an interrupted task or the node itself had
    /// downloaded them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resumed_bytes: Option<u64>,
    /// The label of the node that a fetch or a push stores the weights on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receiver: Option<String>,
    /// The files of an export.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<ExportedFile>,
}

impl Details {
    pub(crate) fn add_sources(&mut self, sources: &BTreeMap<String, u64>) {
        for (source, bytes) in sources {
            *self.sources.entry(source.clone()).or_default() += bytes;
        }
    }

    /// Accounts for all the bytes that `report` counts as fetched. Call it once `sources` is complete.
    pub(crate) fn count_resumed(&mut self, report: &Report) {
        let downloaded_bytes = self.sources.values().sum();
        self.resumed_bytes = report.size(Did::Fetched).0.checked_sub(downloaded_bytes).filter(|bytes| *bytes > 0);
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedFile {
    pub path: PathBuf,
    pub bytes: u64,
}
