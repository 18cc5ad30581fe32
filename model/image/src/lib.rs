//! Decoding and resizing of images for vision towers.
