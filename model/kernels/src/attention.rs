//! The arguments of attention with sinks, a custom scale or a latent cache.

/// How attention turns dot products into weights, and what it mixes with them.
#[non_exhaustive]
pub struct Attend<'a, V> {
    /// Multiplies the dot product of a query and a key.
    pub scale: f32,
    /// How many positions a row sees at most, including its own.
    pub window: Option<usize>,
    /// One logit per query head, which takes part in the softmax but has no value. It is not scaled.
    pub sinks: Option<&'a V>,
    /// Set exactly for a latent cache: a position's value is the first `latent` elements of its key.
    pub latent: Option<usize>,
}

impl<V> Attend<'_, V> {
    /// Full attention without sinks, over keys and values.
    pub fn new(scale: f32) -> Self {
        Self { scale, window: None, sinks: None, latent: None }
    }
}
