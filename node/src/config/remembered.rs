//! The settings that a node remembers between starts, in `settings.json` of its data folder.
//!
//! Values are stored as the user typed them, and go through the flag parser again when they are read, so a new flag
//! needs no code here. Invariant: the file holds no secret.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf, absolute};

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use coel_base::shell::shell_flag;
use coel_store::replace_file;
use coel_weights::input::bytes::read_regular;
use coel_weights::input::{fault, json};
use serde::{Deserialize, Serialize};

use super::{ConfigError, Flags};

const FILE_NAME: &str = "settings.json";
const SECRETS: [&str; 1] = ["api_key"];

/// Values of flags, by their key in `coel.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Settings(BTreeMap<String, Vec<String>>);

/// A parser for the node's flags that ignores their environment variables.
fn parser() -> Command {
    Flags::augment_args(Command::new("coel").no_binary_name(true)).mut_args(|arg| arg.env(None))
}

/// The keys that can be remembered.
pub(super) fn keys() -> Vec<String> {
    let parser = parser();
    let keys = parser.get_arguments().map(|arg| arg.get_id().as_str());
    keys.filter(|key| !SECRETS.contains(key)).map(str::to_owned).collect()
}

/// The flag for a key, such as `--kv-tokens` for `kv_tokens`.
pub(super) fn flag(key: &str) -> String {
    format!("--{}", key.replace('_', "-"))
}

impl Settings {
    /// The values in `matches` that come from one of `sources`.
    pub(super) fn given(matches: &ArgMatches, sources: &[ValueSource]) -> Self {
        let given = keys().into_iter().filter_map(|key| {
            if !sources.contains(&matches.value_source(&key)?) {
                return None;
            }
            // Store paths as absolute, because the next start may be from another working directory.
            if let Ok(Some(path)) = matches.try_get_one::<PathBuf>(&key)
                && path.exists()
            {
                return Some((key, vec![absolute(path).ok()?.display().to_string()]));
            }
            let values = matches.get_raw(&key)?.map(|value| value.to_string_lossy().into_owned()).collect();
            Some((key, values))
        });
        Self(given.collect())
    }

    /// Reads the data folder's settings. Keys that only a later release knows are skipped.
    pub(super) fn read(data: &Path) -> Result<Self, ConfigError> {
        let read = match read_regular(&data.join(FILE_NAME), super::toml_file::BYTES_MAX as u64) {
            Ok(bytes) => json::parse::<Self>(&bytes).map_err(|error| error.to_string()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(fault::cause(&data.join(FILE_NAME), &error)),
        };
        let stored = read.map_err(|why| invalid(data, &why))?;
        let known = keys();
        Ok(stored.without(|key| !known.iter().any(|known| known == key)))
    }

    /// Atomically replaces the data folder's settings.
    pub(crate) fn write(&self, data: &Path) -> io::Result<()> {
        if Self::read(data).is_ok_and(|stored| stored == *self) {
            return Ok(());
        }
        replace_file(&data.join(FILE_NAME), &serde_json::to_vec_pretty(self)?)
    }

    /// Parses settings that were read from `data`.
    pub(super) fn parse(&self, data: &Path) -> Result<Flags, ConfigError> {
        let words = self.0.iter().flat_map(|(key, values)| values.iter().map(|value| format!("{}={value}", flag(key))));
        let parsed = parser().try_get_matches_from(words).and_then(|matches| Flags::from_arg_matches(&matches));
        parsed.map_err(|error| {
            invalid(data, error.to_string().lines().next().unwrap_or_default().trim_start_matches("error: "))
        })
    }

    /// The last value of `key`, if it parses.
    pub(super) fn value<T: std::str::FromStr>(&self, key: &str) -> Option<T> {
        self.0.get(key)?.last()?.parse().ok()
    }

    /// The keys whose values `other` lacks or spells differently.
    pub(super) fn keys_differing_from(&self, other: &Self) -> Vec<&str> {
        self.0.iter().filter(|(key, values)| other.0.get(*key) != Some(*values)).map(|(key, _)| key.as_str()).collect()
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn without(mut self, is_dropped: impl Fn(&str) -> bool) -> Self {
        self.0.retain(|key, _| !is_dropped(key));
        self
    }

    /// Merges two layers: values in `self` override those in `below`.
    pub(super) fn over(self, mut below: Self) -> Self {
        below.0.extend(self.0);
        below
    }
}

fn invalid(data: &Path, why: &str) -> ConfigError {
    let message = format!("{why}; `--reset all` discards the remembered settings");
    ConfigError::File { path: data.join(FILE_NAME), message }
}

/// As a command line: `--memory 8GiB --name 'the attic' --store-only`.
impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parser = parser();
        let is_switch =
            |key: &str| parser.get_arguments().any(|arg| arg.get_id() == key && arg.is_require_equals_set());
        let words = self.0.iter().map(|(key, values)| match (flag(key), values.join(",")) {
            (flag, value) if is_switch(key) && value == "true" => flag,
            (flag, value) if is_switch(key) => format!("{flag}={value}"),
            (flag, value) => shell_flag(&flag, &value),
        });
        f.write_str(&words.collect::<Vec<_>>().join(" "))
    }
}
