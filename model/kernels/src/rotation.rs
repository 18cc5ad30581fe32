//! The arguments of rotary embedding as a standalone operation.

use crate::angles::Angles;

/// Normalizes each head if `norm` is set, then rotates one pair of its values per angle.
pub struct Rotation<'a, V> {
    pub head_dim: usize,
    /// The index of the first rotated value within a head.
    pub first: usize,
    /// Whether a pair is two adjacent values. Otherwise it has one from each half of the rotated values.
    pub interleaved: bool,
    /// Whether the angles are negated.
    pub inverse: bool,
    /// RMS norm weights, `[head_dim]`.
    pub norm: Option<&'a V>,
    pub eps: f32,
    /// The angles at each row's position.
    pub angles: &'a Angles,
}
