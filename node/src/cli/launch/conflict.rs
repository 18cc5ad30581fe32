//! The reasons that stop a launch, and the search for them in an agent's arguments. Pure.

use std::ffi::OsString;
use std::io;
use std::process::ExitStatus;

use coel_base::text::single_line;

/// A reason not to start an agent.
#[derive(Debug, thiserror::Error)]
pub(super) enum Stop {
    #[error(transparent)]
    Conflict(#[from] Conflict),
    #[error(
        "cannot check that the agent's model calls would reach the mesh: `{command}` failed ({source}); run it to see why, or update the agent"
    )]
    Unchecked { command: &'static str, source: ResolveError },
}

/// The reason that an agent did not report its configuration.
#[derive(Debug, thiserror::Error)]
pub(super) enum ResolveError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{0}")]
    Failed(ExitStatus),
    #[error("it printed no JSON: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("{}", single_line(.message))]
    Refused { message: String },
}

/// A setting with which an agent's model calls would not reach the mesh.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{setting}` in {place} would keep model calls from reaching the mesh, and coel cannot override it; remove it to launch the agent"
)]
pub(super) struct Conflict {
    pub setting: String,
    pub place: String,
}

impl Conflict {
    pub(super) fn argument(setting: &str) -> Self {
        Self { setting: setting.into(), place: "the agent's arguments".into() }
    }
}

/// An agent's arguments up to `--`, after which none is a flag.
pub(super) struct Arguments(pub Vec<String>);

impl Arguments {
    pub(super) fn new(args: &[OsString]) -> Self {
        Self(args.iter().take_while(|arg| *arg != "--").map(|arg| arg.to_string_lossy().into_owned()).collect())
    }

    /// The values of a flag with these `names`, spelled as `--flag VALUE`, `--flag=VALUE` or `-fVALUE`.
    pub(super) fn values(&self, names: &[&str]) -> Vec<&str> {
        let value = |index: usize, name: &str| match self.0[index].strip_prefix(name)? {
            "" => self.0.get(index + 1).map(String::as_str).filter(|next| !next.starts_with('-')),
            rest if name.starts_with("--") => rest.strip_prefix('='),
            rest => Some(rest.strip_prefix('=').unwrap_or(rest)),
        };
        (0..self.0.len()).filter_map(|index| names.iter().find_map(|name| value(index, name))).collect()
    }

    /// Fails for any of these flags and subcommands.
    pub(super) fn refuse(&self, names: &[&str]) -> Result<(), Conflict> {
        for (index, arg) in self.0.iter().enumerate() {
            let name = arg.split_once('=').map_or(arg.as_str(), |(name, _)| name);
            if names.contains(&name) && (index == 0 || name.starts_with('-')) {
                return Err(Conflict::argument(name));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arguments(line: &str) -> Arguments {
        Arguments::new(&Vec::from_iter(line.split(' ').map(OsString::from)))
    }

    #[test]
    fn a_flag_is_found_in_every_spelling_but_not_in_a_prompt() {
        let given = arguments("-m a --model b --model=c -md -m=e --models f -- -m g");
        assert_eq!(given.values(&["-m", "--model"]), ["a", "b", "c", "d", "e"]);
        let is_refused = |line| arguments(line).refuse(&["attach", "--attach"]).is_err();
        assert_eq!(["attach x", "run --attach=x"].map(is_refused), [true; 2]);
        assert_eq!(["run attach it", "run -- --attach"].map(is_refused), [false; 2]);
    }
}
