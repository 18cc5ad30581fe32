//! Plans the work of encoders: vision towers, embedding models and rerankers.
//!
//! An encoder runs whole on one node, and is not part of any chat model's plan. [`schedule`] chooses its nodes,
//! [`memory`] finds its memory on each, and [`pace`] makes it yield to decoding.

pub mod memory;
pub mod pace;
pub mod schedule;
#[cfg(test)]
mod tests;
