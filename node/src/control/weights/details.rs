//! Progress fields that extend the released [`Report`](super::Report). Nodes of earlier releases omit them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Details {
    /// The model's name, unless the task covered several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// The bytes that the task downloaded from each peer and cloud location.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sources: BTreeMap<String, u64>,
    /// The files of an export.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<ExportedFile>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExportedFile {
    pub path: PathBuf,
    pub bytes: u64,
}
