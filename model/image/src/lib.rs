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

pub use self::{
    file::{Image, ImageError, test_png},
    pixels::{Pixels, Size},
    resize::Filter,
};
