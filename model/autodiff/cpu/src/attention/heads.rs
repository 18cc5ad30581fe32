//! The loops of attention. Threads take whole heads, and compute them one block of queries at a time.

use std::ops::Range;

use crate::{
    Isa, Threads,
    attention::{Attention, Forest, QUERIES, sequence},
    matmul::{Output, matmul, product},
    operand::Operand,
    rows::{add, softmax, softmax_backward},
};

/// Attention over a batch.
pub struct Heads<'a> {
    pub shape: Attention,
    pub forest: &'a Forest,
    /// Attention sinks: an extra logit per head, whose value vector is zero. May be empty.
    pub sinks: &'a [f32],
    /// Explicit masks. If present, they cover all queries and replace the causal and sliding-window mask.
    pub masks: Vec<Mask>,
}

/// An attention mask for a range of queries. There may be more rows of keys than of queries.
pub struct Mask {
    pub rows: Range<usize>,
    /// The rows of the keys that any of the queries sees.
    pub keys: Vec<usize>,
    /// `[rows, keys]`.
    pub visible: Vec<bool>,
}

/// A block of queries from one head and segment.
struct Block<'a> {
    rows: Range<usize>,
    /// The positions that any of the queries sees.
    seen: Range<usize>,
    q: Operand<'a>,
    k: Operand<'a>,
    v: Operand<'a>,
    /// `[rows, seen]`.
    weights: Vec<f32>,
}

impl Heads<'_> {
    /// Ranges of queries, each with its key rows and its explicit mask, if any. They come from the masks if there are
    /// any, and otherwise from the segments.
    fn runs(&self) -> impl Iterator<Item = (&Range<usize>, Vec<usize>, Option<&[bool]>)> {
        let segments = self.forest.segments.iter().filter(|_| self.masks.is_empty());
        let masked = self.masks.iter().map(|mask| (&mask.rows, mask.keys.clone(), Some(&mask.visible[..])));
        segments.map(|segment| (segment, sequence(self.forest, segment), None)).chain(masked)
    }

    /// The result for `q [n, heads * head_dim]`, and `k` and `v`, `[n, kv_heads * head_dim]`.
    pub fn forward(&self, threads: &Threads, qkv: [&[f32]; 3]) -> Vec<f32> {
        let dim = self.shape.head_dim;
        let mut out = vec![0.0; qkv[0].len()];
        let head_forward = |head: usize| {
            let mut out = vec![0.0; self.forest.parents.len() * dim];
            for (segment, sequence, mask) in self.runs() {
                self.blocks(qkv, head, segment, &sequence, mask, |block| {
                    let weights = Operand::new(&block.weights, block.seen.len());
                    matmul(Threads::SERIAL, Output::set(&mut out[block.rows.start * dim..], dim), weights, block.v);
                });
            }
            out
        };
        threads.in_order(0..self.shape.heads, head_forward, |head, values| {
            self.add_head(&mut out, self.shape.heads, head, &values)
        });
        out
    }

    /// The gradients of `qkv` from that of the result.
    pub fn backward(&self, threads: &Threads, qkv: [&[f32]; 3], d: &[f32]) -> [Vec<f32>; 3] {
        let mut gradients = qkv.map(|values| vec![0.0; values.len()]);
        let head_backward = |head| self.head_backward(qkv, d, head);
        threads.in_order(0..self.shape.heads, head_backward, |head, [dq, dk, dv]| {
            self.add_head(&mut gradients[0], self.shape.heads, head, &dq);
            self.add_head(&mut gradients[1], self.shape.kv_heads, self.kv_head(head), &dk);
            self.add_head(&mut gradients[2], self.shape.kv_heads, self.kv_head(head), &dv);
        });
        gradients
    }

    fn head_backward(&self, qkv: [&[f32]; 3], d: &[f32], head: usize) -> [Vec<f32>; 3] {
        let dim = self.shape.head_dim;
        let serial = Threads::SERIAL;
        let mut dq = vec![0.0; d.len() / self.shape.heads];
        let mut dk = vec![0.0; qkv[1].len() / self.shape.kv_heads];
        let mut dv = vec![0.0; dk.len()];
        for (segment, sequence, mask) in self.runs() {
            let mut d_keys = vec![0.0; sequence.len() * dim];
            let mut d_values = vec![0.0; sequence.len() * dim];
            self.blocks(qkv, head, segment, &sequence, mask, |Block { rows, seen, q, k, v, weights }| {
                let d = self.queries(d, head, &rows);
                let keys = seen.len();
                matmul(
                    serial,
                    Output::add(&mut d_values[seen.start * dim..], dim),
                    Operand::new(&weights, keys).t(),
                    d,
                );
                let mut d_scores = product(serial, d, v.t());
                for (weights, d) in weights.chunks(keys).zip(d_scores.chunks_mut(keys)) {
                    softmax_backward(Isa::best(), weights, d, self.shape.scale);
                }
                let d_scores = Operand::new(&d_scores, keys);
                matmul(serial, Output::set(&mut dq[rows.start * dim..], dim), d_scores, k);
                matmul(serial, Output::add(&mut d_keys[seen.start * dim..], dim), d_scores.t(), q);
            });
            for (sums, values) in [(&mut dk, d_keys), (&mut dv, d_values)] {
                for (row, values) in sequence.iter().zip(values.chunks(dim)) {
                    add(Isa::best(), &mut sums[row * dim..][..dim], values);
                }
            }
        }
        [dq, dk, dv]
    }

    /// Visits the blocks of one head and one of the [`runs`](Self::runs).
    fn blocks(
        &self,
        [q, k, v]: [&[f32]; 3],
        head: usize,
        segment: &Range<usize>,
        sequence: &[usize],
        mask: Option<&[bool]>,
        mut visit: impl FnMut(Block<'_>),
    ) {
        let dim = self.shape.head_dim;
        let [k, v] = [k, v].map(|values| {
            let mut out = Vec::with_capacity(sequence.len() * dim);
            for row in sequence {
                out.extend_from_slice(&values[(row * self.shape.kv_heads + self.kv_head(head)) * dim..][..dim]);
            }
            out
        });
        // Without an explicit mask, the segment is the end of its sequence.
        let position = |row: usize| sequence.len() - (segment.end - row);
        let visible_keys = |row: usize| match mask {
            // The mask is applied to the scores instead.
            Some(_) => 0..sequence.len(),
            None => self.shape.window.map_or(0, |window| (position(row) + 1).saturating_sub(window))..position(row) + 1,
        };
        for first in segment.clone().step_by(QUERIES) {
            let rows = first..segment.end.min(first + QUERIES);
            let seen = visible_keys(first).start..visible_keys(rows.end - 1).end;
            let [k, v] = [&k, &v].map(|values| Operand::new(&values[seen.start * dim..seen.end * dim], dim));
            let q = self.queries(q, head, &rows);
            let mut weights = product(Threads::SERIAL, q, k.t());
            if let Some(mask) = mask {
                for (score, visible) in weights.iter_mut().zip(&mask[(first - segment.start) * seen.len()..]) {
                    *score = if *visible { *score } else { f32::NEG_INFINITY };
                }
            }
            for (visible, weights) in rows.clone().map(visible_keys).zip(weights.chunks_mut(seen.len())) {
                let start = visible.start - seen.start;
                let end = visible.end - seen.start;
                let log_total = softmax(Isa::best(), &mut weights[start..end], self.shape.scale);
                if let Some(sink) = self.sinks.get(head) {
                    // The part of the probability that the sink leaves to the keys.
                    let share = (1.0 + (f64::from(*sink) - log_total).exp()).recip() as f32;
                    weights.iter_mut().for_each(|weight| *weight *= share);
                }
                weights[..start].fill(0.0);
                weights[end..].fill(0.0);
            }
            visit(Block { rows, seen, q, k, v, weights });
        }
    }

    /// A view of one head in `rows` of a matrix that is shaped like the queries.
    fn queries<'a>(&self, values: &'a [f32], head: usize, rows: &Range<usize>) -> Operand<'a> {
        let start = (rows.start * self.shape.heads + head) * self.shape.head_dim;
        Operand::strided(&values[start..], [rows.len(), self.shape.head_dim], self.shape.heads * self.shape.head_dim)
    }

    /// Consecutive query heads share a key head.
    fn kv_head(&self, head: usize) -> usize {
        head / (self.shape.heads / self.shape.kv_heads)
    }

    /// Adds `values [n, head_dim]` to one head of `sums [n, heads * head_dim]`.
    fn add_head(&self, sums: &mut [f32], heads: usize, head: usize, values: &[f32]) {
        let dim = self.shape.head_dim;
        for (sums, values) in sums.chunks_mut(heads * dim).zip(values.chunks(dim)) {
            add(Isa::best(), &mut sums[head * dim..][..dim], values);
        }
    }
}
