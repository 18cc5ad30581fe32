//! The manual agrees with the code: links resolve, the README's commands run, and the reference matches the binaries.

mod backup;
pub mod help;
mod links;
mod readme;
mod reference;
