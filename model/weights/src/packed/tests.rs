//! The decoders against values from other implementations.
