//! Reads a scenario from a file or from the binary, and resolves its paths.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use coel_node::config::toml_file;
use coel_weights::input::{path, text};

use super::{HOUSEHOLD, Scenario, Workload};
use crate::checkpoint::bundled::SCENARIOS;
use crate::laboratory::load::LoadPlan;
use crate::laboratory::routes;

impl Scenario {
    /// Reads and validates a scenario file, or the built-in scenario of that name if there is no such file.
    ///
    /// # Errors
    /// The file is missing or invalid. The error names the field, its value and a fix.
    pub fn read(path: &Path) -> Result<Self> {
        let text = text_of(path)?;
        let folder = path.parent().unwrap_or(Path::new(""));
        Self::parse(&text, folder).with_context(|| format!("{} is not a valid scenario", path.display()))
    }

    /// Parses and validates a scenario whose paths are relative to `folder`.
    pub(in crate::laboratory) fn parse(text: &str, folder: &Path) -> Result<Self> {
        let mut scenario: Self = toml_file::Document::parse(text)?.read()?;
        scenario.check()?;
        scenario.resolve_paths(folder)?;
        let load_events = scenario.events.extract_if(.., |event| event.action.is_load()).collect();
        scenario.load = LoadPlan::new(load_events, &scenario)?;
        routes::check(&scenario)?;
        Ok(scenario)
    }

    fn resolve_paths(&mut self, folder: &Path) -> Result<()> {
        self.model =
            self.model.take().map(|model| resolve(folder, &model.to_string_lossy()).context("model")).transpose()?;
        let Workload { domains, shift_to, .. } = &mut self.workload;
        for domain in domains.iter_mut().chain(shift_to) {
            let is_file = domain.contains('.');
            if is_file {
                *domain = resolve(folder, domain).context("workload")?.display().to_string();
            }
        }
        Ok(())
    }
}

/// The text of a scenario file, or of the built-in scenario of that name if there is no such file.
fn text_of(path: &Path) -> Result<String> {
    match SCENARIOS.iter().find(|(name, _)| path == Path::new(name) && !path.is_file()) {
        Some((_, text)) => Ok((*text).to_owned()),
        None => text::read_at_most(path, toml_file::BYTES_MAX).with_context(|| {
            let names: Vec<_> = SCENARIOS.iter().map(|(name, _)| *name).chain([HOUSEHOLD]).collect();
            format!("cannot read {} (built-in scenarios: {})", path.display(), names.join(", "))
        }),
    }
}

/// Resolves a path in a scenario file against `folder`. The path may contain Windows backslashes, some of which TOML
/// has parsed as escapes such as `\t`.
fn resolve(folder: &Path, written: &str) -> Result<PathBuf> {
    let escapes =
        [('\\', "/"), ('\t', "/t"), ('\n', "/n"), ('\r', "/r"), ('\x08', "/b"), ('\x0c', "/f"), ('\x1b', "/e")];
    let with_slashes =
        escapes.into_iter().fold(written.to_owned(), |path, (escape, meant)| path.replace(escape, meant));
    for spelled in [written, with_slashes.as_str()] {
        let candidate = folder.join(spelled);
        if candidate.exists() {
            return Ok(candidate);
        }
    }
    Ok(folder.join(path::clean(&with_slashes).with_context(|| format!("'{written}'"))?))
}
