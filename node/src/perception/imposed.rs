//! Load that a test imposes through a file, in place of measurement.
//!
//! `COEL_TEST_LOAD` names the file, relative to the data folder. It holds JSON such as
//! `{"memory": 0.5, "compute": 0.1, "critical": false}`. Missing keys, or a missing file, mean no load.

use std::path::{Path, PathBuf};

use coel_gossip::Status;
use serde::Deserialize;

use super::estimate::Headroom;

const VARIABLE: &str = "COEL_TEST_LOAD";

pub(super) struct ImposedLoad {
    file: PathBuf,
    last: Load,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Load {
    memory: Option<f64>,
    compute: Option<f64>,
    critical: bool,
}

impl ImposedLoad {
    /// `None` unless the variable is set to a path.
    pub fn from_env(data: &Path) -> Option<Self> {
        let file = std::env::var_os(VARIABLE).filter(|file| !file.is_empty())?;
        Some(Self { file: data.join(file), last: Load::default() })
    }

    pub fn read(&mut self) -> Headroom {
        self.last = match std::fs::read(&self.file) {
            // Keep the last value if the file does not parse: the test may be halfway through writing it.
            Ok(bytes) => serde_json::from_slice(&bytes).unwrap_or(self.last),
            Err(_) => Load::default(),
        };
        let Load { memory, compute, critical } = self.last;
        Headroom { status: Status::from_shares(memory.unwrap_or(1.0), compute.unwrap_or(1.0)), critical }
    }
}
