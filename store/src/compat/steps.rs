//! The released `apply` functions. Each converts its views, runs the log's own step, and writes the result back.

use super::convert::{gather, write_extensions, write_state};
use crate::state::mesh::MeshState;
use crate::{Command, Extensions, Origin, Outcome, State, Update, UpdateRefusal};

impl State {
    pub(crate) fn change<T>(&mut self, extensions: &mut Extensions, step: impl FnOnce(&mut MeshState) -> T) -> T {
        let before = gather(self, extensions);
        let mut after = before.clone();
        let outcome = step(&mut after);
        if after != before {
            write_state(&after, self);
            write_extensions(&after, extensions);
        }
        outcome
    }
}

/// Applies one command. A refusal changes nothing. Without an origin, its author is not checked.
pub fn apply(state: &mut State, command: &Command, origin: Option<Origin>) -> Outcome {
    apply_command(state, &mut Extensions::default(), command, origin)
}

/// Applies one command, as [`apply()`] does, and its consequences for the extensions and the other models.
pub fn apply_command(
    state: &mut State,
    extensions: &mut Extensions,
    command: &Command,
    origin: Option<Origin>,
) -> Outcome {
    let outcome = state.change(extensions, |mesh| mesh.apply_command(command, origin));
    outcome.or_else(UpdateRefusal::into_outcome).expect("a command is refused only for general reasons")
}

/// Applies one update. Without an origin its author is not checked.
///
/// # Errors
/// [`UpdateRefusal`]; neither `state` nor `extensions` has changed then.
pub fn apply_update(
    state: &mut State,
    extensions: &mut Extensions,
    update: &Update,
    origin: Option<Origin>,
) -> Result<(), UpdateRefusal> {
    state.change(extensions, |mesh| mesh.apply_update(update, origin)).map(drop)
}
