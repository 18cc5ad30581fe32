//! Decoding and resizing of images for vision towers.
//!
//! Files are untrusted: their sizes are checked before anything is allocated, and no file causes a panic. The crate
//! knows nothing about models.

mod container;
mod file;
mod jpeg;
mod pixels;
mod resize;
#[cfg(test)]
mod tests;
mod verdicts;

/// Items that are public only for coel's other crates.
pub mod internal {
    pub use crate::file::{Image, ImageError, PIXELS_MAX, test_png};
    pub use crate::pixels::{Pixels, Size};
    pub use crate::resize::Filter;
}
