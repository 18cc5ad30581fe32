//! Weak references that let a graph use frozen matrices without keeping them in memory.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
};

use coel_adapters::{Piece, Target};
use coel_os::sync::lock;
use coel_weights::{
    config::ModelSpec, error::LoadError, layer_weights, layout::Role, slices::Weight, tensors::Tensors,
};

use crate::source::experts;

/// A projection of a layer or of the output head.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Site {
    Trunk(Role),
    /// A routed expert's gate and up, which are one projection with two matrices, or up alone if it is ungated.
    GateUp(u16),
    Down(u16),
}

impl Site {
    pub(crate) fn of_expert(index: u16) -> [Self; 2] {
        [Self::GateUp(index), Self::Down(index)]
    }

    /// The piece of the adapter that applies to this site. `trunk` has the pieces of the layer's own matrices. Routers
    /// and the head have none.
    pub(crate) fn piece(self, trunk: &BTreeMap<Role, Piece>) -> Option<Piece> {
        match self {
            Self::Trunk(role) => trunk.get(&role).cloned(),
            Self::GateUp(index) => Some(Piece::whole(Target::ExpertGateUp(index))),
            Self::Down(index) => Some(Piece::whole(Target::ExpertDown(index))),
        }
    }
}

pub(crate) type Matrices<M> = BTreeMap<Site, Vec<M>>;

/// The matrices of a layer or of the head, each converted by `load`.
pub(crate) fn trunk_matrices<M>(matrices: BTreeMap<Role, Vec<Weight>>, load: impl Fn(Weight) -> M) -> Matrices<M> {
    matrices.into_iter().map(|(role, each)| (Site::Trunk(role), each.into_iter().map(&load).collect())).collect()
}

/// Like [`trunk_matrices`], for a layer's routed experts.
pub(crate) fn expert_matrices<M>(
    spec: &ModelSpec,
    layer: usize,
    tensors: &Tensors,
    load: impl Fn(Weight) -> M,
) -> Result<Matrices<M>, LoadError> {
    let mut matrices = Matrices::new();
    for id in experts(spec, layer) {
        let [gate, up, down] = layer_weights::expert(spec, id, tensors)?;
        let activation = gate.activation();
        let gate_up = if activation.is_gated() { vec![gate, up] } else { vec![up.with_activation(activation)] };
        matrices.insert(Site::GateUp(id.index), gate_up.into_iter().map(&load).collect());
        matrices.insert(Site::Down(id.index), vec![load(down)]);
    }
    Ok(matrices)
}

/// A weak reference to a layer's matrices. They are dropped after the forward pass, and lent again for the backward
/// pass.
pub(crate) struct Frozen<M>(Arc<Mutex<Weak<Matrices<M>>>>);

impl<M> Frozen<M> {
    pub(crate) fn new() -> Self {
        Self(Arc::default())
    }

    /// Makes `matrices` available to all clones for as long as the result lives.
    #[must_use]
    pub(crate) fn lend(&self, matrices: Matrices<M>) -> Arc<Matrices<M>> {
        let matrices = Arc::new(matrices);
        *lock(&self.0) = Arc::downgrade(&matrices);
        matrices
    }

    pub(crate) fn get(&self) -> Arc<Matrices<M>> {
        lock(&self.0).upgrade().expect("matrices are lent during a pass")
    }
}

impl<M> Clone for Frozen<M> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}
