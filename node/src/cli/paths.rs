//! Path arguments: cleans them when the command line is parsed, and prepares those that are sent to a node.
//!
//! A node has its own working directory and file descriptors, so a path sent to it must be absolute and must not refer
//! to this process's streams. The path must also be valid UTF-8.

use std::any::TypeId;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Arg, Command};
use coel_cloud::{Location, LocationError};
use coel_os::access::write_private;
use coel_weights::checkpoint::{Checkpoint, folder_of};
use coel_weights::input::bytes::read_bytes;
use coel_weights::input::fault;
use coel_weights::input::path::{PathError, clean};

use super::Failure;
use crate::catalog::encoder_files::is_embedder;
use crate::import::ollama::OllamaModel;

type BoxedError = Box<dyn std::error::Error + Send + Sync>;

/// Makes every path and location argument of `command` and its subcommands accept the forms that [`clean`] does.
pub(crate) fn with_clean_paths(command: Command) -> Command {
    command.mut_args(with_clean_path).mut_subcommands(with_clean_paths)
}

fn with_clean_path(mut arg: Arg) -> Arg {
    let parsed = arg.get_value_parser().type_id();
    if parsed == TypeId::of::<Location>() {
        return arg.value_parser(OsStringValueParser::new().try_map(|text| location(text.as_ref())));
    }
    if parsed != TypeId::of::<PathBuf>() {
        return arg;
    }
    // An empty variable counts as unset.
    if arg.get_env().and_then(std::env::var_os).is_some_and(|value| clean(value) == Err(PathError::Empty)) {
        arg = arg.env(None);
    }
    let is_file = arg.get_value_names().is_some_and(|names| names == ["FILE"]);
    let stream = if arg.get_id() == "out" || arg.get_id() == "svg" { "/dev/stdout" } else { "/dev/stdin" };
    arg.value_parser(OsStringValueParser::new().try_map(move |text| {
        let means_stream = is_file && text == "-" && !Path::new("-").exists();
        if means_stream { Ok(PathBuf::from(stream)) } else { clean(text) }
    }))
}

/// Whether a model argument is a local path and not a Hub name. That is so if the path exists, or if its parent is a
/// dangling symlink, such as one to an unmounted disk.
pub fn is_local(model: &Path) -> bool {
    model.symlink_metadata().is_ok() || model.parent().is_some_and(|parent| parent.is_symlink() && !parent.exists())
}

/// Resolves a model argument. A local path takes precedence over a Hub name, and a model's file resolves to its folder.
pub(super) fn location(text: &Path) -> Result<Location, BoxedError> {
    let cleaned = clean(text)?;
    let path = folder_of(&cleaned);
    let text = match path.to_str() {
        Some(text) if !is_local(path) => text,
        _ => return Ok(path.to_owned().into()),
    };
    // An unrecognized argument whose first component exists locally is probably a mistyped path, such as
    // `models/org/name`, so treat it as a path.
    let begins_here = path.iter().next().is_some_and(|first| Path::new(first).symlink_metadata().is_ok());
    match Location::from_argument(text) {
        Err(LocationError::Unknown(_)) if begins_here => Ok(cleaned.into()),
        parsed => Ok(parsed?),
    }
}

/// Looks up a model argument in Ollama's store. Paths and plain `ORG/NAME` Hub names are not looked up.
pub(super) fn in_ollama(model: &Path) -> Result<Option<OllamaModel>, Failure> {
    let is_ollama_name = location(model).is_err() || (model.starts_with("hf.co") && !is_local(model));
    match model.to_str() {
        Some(name) if is_ollama_name => OllamaModel::find(name).map_err(Failure::new),
        _ => Ok(None),
    }
}

/// The argument of `coel model pull`.
#[derive(Clone, Debug)]
pub(super) enum PullSource {
    Location(Location),
    /// A name in Ollama's store.
    Ollama(PathBuf),
}

impl PullSource {
    pub fn parser() -> impl TypedValueParser<Value = Self> {
        OsStringValueParser::new().try_map(|text| match location(text.as_ref()) {
            // A failed lookup in Ollama's store also counts, so that the command reports that error.
            Err(_) if !matches!(in_ollama(text.as_ref()), Ok(None)) => Ok(Self::Ollama(text.into())),
            parsed => parsed.map(Self::Location),
        })
    }
}

/// `path` as an absolute UTF-8 path that can be sent to a node.
pub(super) fn for_node(path: &Path) -> Result<PathBuf, Failure> {
    let absolute = std::path::absolute(path).map_err(fault::at(path))?;
    match absolute.to_str() {
        Some(_) => Ok(absolute),
        None => {
            Err(Failure::usage(format!("{absolute:?}: a node needs a path that is valid UTF-8; rename the folder")))
        }
    }
}

/// Like [`for_node`], for the checkpoint folder or GGUF file that `path` names.
pub(super) fn checkpoint_for_node(path: &Path) -> Result<PathBuf, Failure> {
    let dir = folder_of(path);
    // A path that is not returned here is opened below. A file that exists but is no checkpoint is a usage error.
    let failure: fn(_) -> Failure = match fs::metadata(dir) {
        Ok(found) if found.is_dir() || is_embedder(dir) => return for_node(dir),
        // Let the node try: it may run as another user, who can read the path.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return for_node(dir),
        Ok(_) => Failure::usage,
        Err(_) => Failure::new,
    };
    Checkpoint::open_headers(dir).map_err(failure).and_then(|checkpoint| for_node(checkpoint.dir()))
}

/// Like [`checkpoint_for_node`] if `location` is local; otherwise unchanged.
pub(super) fn location_for_node(location: Location) -> Result<Location, Failure> {
    match location.folder() {
        Some(folder) => Ok(checkpoint_for_node(folder)?.into()),
        None => Ok(location),
    }
}

/// A file for a node to read. Input that only this process can open, such as `/dev/stdin` or `<(...)`, is copied into
/// the data folder. The copy is deleted on drop.
pub(super) struct FileForNode {
    pub path: PathBuf,
    is_copy: bool,
}

/// The size limit of a [`FileForNode`] that must be copied.
const PIPED_BYTES_MAX: u64 = 1 << 30;

impl FileForNode {
    pub fn new(path: &Path, data: &Path) -> Result<Self, Failure> {
        if let Ok(real) = coel_os::path::canonicalize(path)
            && real.is_file()
            && real.to_str().is_some()
        {
            return Ok(Self { path: real, is_copy: false });
        }
        let bytes = read_bytes(path, PIPED_BYTES_MAX).map_err(fault::at(path))?;
        let copy = Self { path: for_node(&data.join(format!("input-{}.tmp", std::process::id())))?, is_copy: true };
        write_private(&copy.path, &bytes).map_err(fault::at(&copy.path))?;
        Ok(copy)
    }
}

impl Drop for FileForNode {
    fn drop(&mut self) {
        if self.is_copy {
            let _ = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_path_argument_is_cleaned() {
        fn check(command: &Command) -> usize {
            let is_path = |arg: &&Arg| arg.get_value_parser().type_id() == TypeId::of::<PathBuf>();
            let paths: Vec<_> = command.get_arguments().filter(is_path).collect();
            for arg in &paths {
                let alone = Command::new("coel").arg(Arg::new("path").value_parser(arg.get_value_parser().clone()));
                let matches = alone.try_get_matches_from(["coel", "'file:///new/a%20b'\r"]).unwrap();
                assert_eq!(matches.get_one::<PathBuf>("path").unwrap(), Path::new("/new/a b"), "{}", arg.get_id());
            }
            paths.len() + command.get_subcommands().map(check).sum::<usize>()
        }
        assert!(check(&with_clean_paths(super::super::command())) > 30);
    }

    #[test]
    fn a_local_path_wins_over_a_hub_name() {
        // Tests run in the crate's folder.
        for (text, shown) in [
            ("src/cli", "src/cli"),
            ("src/lib.rs", "src/lib.rs"),
            ("src/no/such", "src/no/such"),
            ("../model/fixture/config.json", "../model/fixture"),
            ("file:///srv/a%20b#1", "/srv/a b#1"),
            ("'org/name'\r", "hf://org/name"),
            ("hf://src/cli", "hf://src/cli"),
            ("https://example.org/a%20b/", "https://example.org/a%20b/"),
        ] {
            assert_eq!(location(text.as_ref()).unwrap().to_string(), shown);
        }
        assert!(location("no/such/name".as_ref()).is_err());
    }
}
