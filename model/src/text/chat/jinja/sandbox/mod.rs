//! Keeps a template from overflowing the stack, exhausting memory or running for long.
//!
//! `minijinja` charges fuel for its instructions, but compares, hashes, prints and drops values recursively and for
//! free, and its lists may be lazy. So [`guarded_source`] rewrites a template to pass its values through `guards`,
//! which keep these invariants:
//!
//! - A list or map is stored in full, is immutable and has a bounded depth. A namespace is mutable, so nothing
//!   recurses into it.
//! - An operation that visits all of a value runs only after that value has been weighed.
//! - The `budget` knows of every allocation, and checks the CPU time in every loop and macro.
//!
//! `docs/reference/file-limits.md` lists the limits.

mod budget;
mod guards;
mod ledger;
mod operators;
mod rewrite;
mod syntax;
#[cfg(test)]
mod tests;
mod weight;

use minijinja::syntax::SyntaxConfig;
use minijinja::{Environment, Error, machinery};

pub use budget::{Limits, allocate, as_one_request, on_own_stack, record, run, tick, write};
pub use guards::{allocate_formatted, apply_filter};
pub use weight::{DEPTH_MAX, SLOT_BYTES, weigh, weigh_items};

pub fn add_to(environment: &mut Environment<'static>) {
    guards::add_to(environment);
    operators::add_to(environment);
}

/// Checks the limits of `source`, and rewrites it with guards. Call it [on its own stack](on_own_stack).
pub fn guarded_source(source: &str, name: &str, syntax: &SyntaxConfig) -> Result<String, Error> {
    syntax::check(source, syntax)?;
    let template = machinery::parse(source, name, syntax.clone())?;
    Ok(rewrite::rewrite(&template))
}
