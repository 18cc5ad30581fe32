//! The arguments of attention with sinks, a custom scale or a latent cache.

/// Attention options.
pub struct Attend<'a, V> {
    /// Multiplies the dot product of a query and a key.
    pub scale: f32,
    /// Sliding window size in positions, including the row's own.
    pub window: Option<usize>,
    /// One logit per query head, which takes part in the softmax but has no value. It is not scaled.
    pub sinks: Option<&'a V>,
    /// `Some` if and only if the cache is latent: a position's value is then the first `latent` elements of its key.
    pub latent: Option<usize>,
}

impl<V> Attend<'_, V> {
    /// Full attention without sinks, over keys and values.
    pub fn new(scale: f32) -> Self {
        Self { scale, window: None, sinks: None, latent: None }
    }
}
