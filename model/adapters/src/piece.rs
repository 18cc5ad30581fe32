//! Maps an update of a transformers matrix onto the matrices that executors hold.

use std::{borrow::Cow, collections::BTreeMap};

use coel_weights::{config::ModelSpec, layer_weights::modules::cuts, layout::Role};

use crate::{LayerAdapter, Lora, Target};

/// The part of a target's update that belongs to one matrix of an executor.
#[derive(Clone, Debug)]
pub struct Piece {
    target: Target,
    /// The indices of the target's inputs and of its outputs that the matrix holds, in the matrix's order. `None` means
    /// all.
    sides: [Option<Vec<usize>>; 2],
}

/// The piece of each matrix of a layer that can be updated, apart from those of routed experts.
pub fn pieces(spec: &ModelSpec, layer: usize) -> BTreeMap<Role, Piece> {
    let mut pieces = BTreeMap::new();
    for cut in cuts(spec, layer) {
        if let Some(target) = Target::of_role(cut.module) {
            pieces.insert(cut.role, Piece { target, sides: [cut.columns, cut.rows] });
        }
    }
    pieces
}

impl Piece {
    pub fn whole(target: Target) -> Self {
        Self { target, sides: [None, None] }
    }

    /// The update of the executor's matrix, if `adapter` has one. The adapter must fit the model.
    pub fn of<'a>(&self, adapter: &'a LayerAdapter) -> Option<Cow<'a, Lora>> {
        let lora = adapter.get(self.target)?;
        if self.sides.iter().all(Option::is_none) {
            return Some(Cow::Borrowed(lora));
        }
        let select = |factor: &[f32], side: &Option<Vec<usize>>| match side {
            Some(side) => {
                factor.chunks(factor.len() / lora.rank()).flat_map(|row| side.iter().map(|at| row[*at])).collect()
            }
            None => factor.to_vec(),
        };
        let a = select(lora.a(), &self.sides[0]);
        let bt = select(lora.bt(), &self.sides[1]);
        Some(Cow::Owned(Lora::new(lora.rank(), lora.scale(), a, bt).expect("the rank is unchanged")))
    }

    /// Adds the gradients of the piece's A and transposed B to its target's entry in `sums`. `add` is used for rows
    /// that need no scatter. `None` if `sums` lacks the target or has another rank.
    pub fn add_to(&self, sums: &mut LayerAdapter, gradients: [&[f32]; 2], add: fn(&mut [f32], &[f32])) -> Option<()> {
        let lora = sums.get_mut(self.target)?;
        let rank = lora.rank();
        for ((sums, gradient), side) in lora.weights_mut().into_iter().zip(gradients).zip(&self.sides) {
            let whole = sums.len() / rank;
            let width = side.as_ref().map_or(whole, Vec::len);
            if rank * width != gradient.len() {
                return None;
            }
            for (sums, gradient) in sums.chunks_mut(whole).zip(gradient.chunks(width)) {
                match side {
                    Some(side) => side.iter().zip(gradient).for_each(|(at, value)| sums[*at] += value),
                    None => add(sums, gradient),
                }
            }
        }
        Some(())
    }
}
