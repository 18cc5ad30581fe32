//! The tour's cloud: a mock of the Hub on loopback, which serves the bundled model as a precision ladder.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use coel_cloud::testing::Hub;
use coel_store::Precision;
use coel_weights::checkpoint::Checkpoint;
use coel_weights::packed::Encoding;

use crate::checkpoint::budget::Budget;
use crate::checkpoint::bundled;

pub(super) const REPOSITORY: &str = "coel/tiny-GGUF";

/// One file of the ladder.
#[derive(Clone, Copy)]
pub(super) struct Rung {
    pub name: &'static str,
    /// How statuses name it.
    pub slot: Precision,
    /// How weight listings name it.
    pub slice: &'static str,
    encoding: Option<Encoding>,
}

pub(super) const LOW: Rung = Rung { name: "Q4_0", slot: Precision::Q4, slice: "base", encoding: Some(Encoding::Q4_0) };
pub(super) const MIDDLE: Rung =
    Rung { name: "Q8_0", slot: Precision::Q8, slice: "refine", encoding: Some(Encoding::Q8_0) };
pub(super) const HIGH: Rung = Rung { name: "BF16", slot: Precision::Exact, slice: "exact", encoding: None };

pub(super) struct LocalCloud {
    pub hub: Hub,
    /// The memory needs of the lowest and of the highest rung.
    pub low: Budget,
    pub high: Budget,
    /// The file of the lowest rung.
    pub low_file: PathBuf,
    /// An empty `HF_HOME`.
    home: PathBuf,
}

impl LocalCloud {
    /// Writes the rungs into the new `folder`, and serves it.
    pub async fn publish(folder: &Path) -> Result<Self> {
        std::fs::create_dir(folder).with_context(|| format!("cannot create {}", folder.display()))?;
        let checkpoint = Checkpoint::open(&bundled::model()?)?;
        let path = |rung: Rung| folder.join(format!("tiny-{}.gguf", rung.name));
        for rung in [LOW, MIDDLE, HIGH] {
            let file = checkpoint.to_gguf(|_, _| rung.encoding).map_err(anyhow::Error::msg)?;
            file.write(&path(rung)).with_context(|| format!("cannot write {}", path(rung).display()))?;
        }
        Ok(Self {
            hub: Hub::start(REPOSITORY, folder).await.context("cannot start the local server")?,
            low: Budget::of(&path(LOW))?,
            high: Budget::of(&path(HIGH))?,
            low_file: path(LOW),
            home: folder.with_extension("home"),
        })
    }

    /// The variables that lead a node or a command here, past the user's proxy, cache and token.
    pub fn variables(&self) -> Vec<(OsString, OsString)> {
        let variables: [(&str, OsString); 8] = [
            ("HF_ENDPOINT", self.hub.endpoint().into()),
            ("HF_HOME", self.home.clone().into()),
            ("HF_HUB_CACHE", self.home.join("hub").into()),
            ("HF_PROFILE", "".into()),
            ("HF_TOKEN", "".into()),
            ("HF_TOKEN_PATH", "".into()),
            ("no_proxy", "127.0.0.1,localhost".into()),
            ("NO_PROXY", "127.0.0.1,localhost".into()),
        ];
        variables.map(|(name, value)| (name.into(), value)).into()
    }
}
