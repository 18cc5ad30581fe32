//! Tolerant handling of user-supplied files and paths. Independent of the rest of this crate.
//!
//! An [`io::Error`](std::io::Error) from a function that takes a path already names the path and the cause.

pub mod bytes;
pub mod fault;
pub mod json;
pub mod path;
pub mod target;
pub mod text;
