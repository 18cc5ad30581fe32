//! GGUF files with random weights, written by an embedded copy of `model/scripts/random_gguf.py`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use coel_node::cli::console::note;
use coel_os::file::Stamp;
use coel_placement::size::Size;
use coel_weights::input::fault;
use tokio::process::Command;

use super::machine;

const SCRIPT: &str = include_str!("../../../../model/scripts/random_gguf.py");

/// A random-weight GGUF file, which may not have been written yet.
pub(super) struct Shape<'a> {
    pub path: PathBuf,
    /// The size of its tensors.
    pub bytes: u64,
    python: &'a Path,
    folder: &'a Path,
    /// The script's arguments, without the file.
    args: String,
}

impl<'a> Shape<'a> {
    pub async fn new(python: &'a Path, folder: &'a Path, args: String) -> Result<Self> {
        let path = folder.join(args.replace(" --", "-").replace(' ', "-") + ".gguf");
        let mut shape = Self { path, bytes: 0, python, folder, args };
        let size = shape.script(&shape.path, &["--size"]).await?;
        shape.bytes = size.trim().parse().with_context(|| format!("--python {} printed no size", python.display()))?;
        Ok(shape)
    }

    /// Writes the file unless it exists. Fails if that would not leave `node_bytes` for the nodes' folders.
    pub async fn write(&self, node_bytes: u64) -> Result<()> {
        let temporary = std::env::temp_dir();
        let missing = if self.path.exists() { 0 } else { self.bytes };
        let is_one_disk = Stamp::of(self.folder)?.device == Stamp::of(&temporary)?.device;
        let temporary_bytes = if is_one_disk { node_bytes + missing } else { node_bytes };
        machine::check_disk(&temporary, temporary_bytes)?;
        if missing > 0 {
            machine::check_disk(self.folder, missing)?;
            note(format_args!("writing {} ({}) ...", self.path.display(), Size(missing)));
            let partial = tempfile::NamedTempFile::new_in(self.folder).map_err(fault::at(self.folder))?;
            self.script(partial.path(), &[]).await?;
            partial.persist(&self.path)?;
        }
        Ok(())
    }

    async fn script(&self, out: &Path, flags: &[&str]) -> Result<String> {
        let mut command = Command::new(self.python);
        command.args(["-c", SCRIPT]).args(self.args.split(' ')).arg(out).args(flags).kill_on_drop(true);
        let output =
            command.output().await.with_context(|| format!("cannot run --python {}", self.python.display()))?;
        ensure!(
            output.status.success(),
            "cannot generate a model with --python {}, which needs numpy and gguf: {}",
            self.python.display(),
            String::from_utf8_lossy(&output.stderr).lines().last().unwrap_or("no message")
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
