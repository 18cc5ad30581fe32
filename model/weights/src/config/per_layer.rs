//! Per-layer inputs: a second, narrow embedding of each token for every layer.

/// The first layer computes the inputs of all layers from its residual `e`, the scaled token embedding:
///
/// ```text
/// p        = PerLayerModelProjection e / sqrt(hidden_size)
/// input[l] = (PerLayerInputNorm(p[l]) + sqrt(width) * table[token][l]) / sqrt(2)
/// ```
///
/// They pass from layer to layer behind the residual `x`, so later stages need neither tokens nor the table. What the
/// first layer receives in their place is ignored. After its feed-forward block and before its scale, layer `l` adds:
///
/// ```text
/// x += PerLayerOutputNorm(PerLayerOutput (gelu_tanh(PerLayerGate x) * input[l]))
/// ```
///
/// Only a model with dense blocks and one residual stream has them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PerLayerInputs {
    /// Values in the input of one layer.
    pub width: usize,
    /// The number of layers in the model.
    pub layers: usize,
    /// This layer's index.
    pub index: usize,
}

impl PerLayerInputs {
    /// Values in the inputs of all layers, and in a row of the table.
    pub fn total_width(&self) -> usize {
        self.layers * self.width
    }

    /// Whether this layer computes the inputs.
    pub fn is_source(&self) -> bool {
        self.index == 0
    }
}
