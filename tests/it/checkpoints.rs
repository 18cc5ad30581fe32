//! Checkpoints load and render as they do in transformers.
