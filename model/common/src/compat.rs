//! Released constructors that take a [`ModelConfig`].

use std::sync::Arc;

use coel_weights::{config::ModelConfig, matrix::DType};

use crate::{footprint::Footprint, routed::RoutedRows};

impl Footprint {
    pub fn of(config: &ModelConfig, dtype: DType) -> Self {
        Self::of_spec(&Arc::new(ModelConfig { dtype, ..config.clone() }).into())
    }
}

impl RoutedRows {
    /// All counts zero.
    pub fn new(config: &ModelConfig) -> Self {
        Self::zeroed(&Arc::new(config.clone()).into())
    }
}
