//! Maps the rows of stored projections to the matrices that executors use.

use crate::{
    config::{Attention, DeltaNet, LatentAttention, LayerSpec, Mixer, Recurrence, Storage},
    layout::Role,
};

/// Lists each matrix that must be rearranged, as (stored role, resulting role, stored rows in order). `KeyValueUp`,
/// part of which is transposed, is not listed.
pub(crate) fn arrangement(layer: &LayerSpec, storage: Storage) -> Vec<(Role, Role, Vec<usize>)> {
    let mut list = Vec::new();
    match layer.mixer {
        Mixer::Attention(Attention { heads, kv_heads, head_dim, output_gate, indexer, .. }) => {
            if output_gate {
                let [queries, gates] = runs(heads, [head_dim; 2]);
                list.extend([(Role::Query, Role::Query, queries), (Role::Query, Role::AttentionGate, gates)]);
            } else if storage.interleaved_rotary {
                list.push((Role::Query, Role::Query, half_split(heads, 0, head_dim)));
                list.push((Role::Key, Role::Key, half_split(kv_heads, 0, head_dim)));
            }
            if storage.fused_indexer
                && let Some(indexer) = indexer
            {
                let [queries, key] = runs(1, [indexer.heads * indexer.keys.width, indexer.keys.width]);
                list.push((Role::IndexQuery, Role::IndexQuery, queries));
                list.push((Role::IndexQuery, Role::IndexPoolValue, key));
            }
        }
        Mixer::Latent(LatentAttention { heads, kv_rank, nope_dim, rope_dim, .. }) if storage.interleaved_rotary => {
            list.push((Role::Query, Role::Query, half_split(heads, nope_dim, rope_dim)));
            list.push((Role::KeyValueDown, Role::KeyValueDown, half_split(1, kv_rank, rope_dim)));
        }
        Mixer::DeltaNet(ref net) if net.recurrence == Recurrence::Mamba2 => {
            let keys = net.key_width();
            let values = net.value_width();
            let [gates, v, k, q, steps] = runs(1, [values, values, keys, keys, net.value_heads]);
            list.push((Role::DeltaInput, Role::DeltaInput, [q, k, v].concat()));
            list.extend([(Role::DeltaInput, Role::DeltaGate, gates), (Role::DeltaInput, Role::DeltaAlpha, steps)]);
        }
        Mixer::DeltaNet(DeltaNet { key_heads, value_heads, key_dim, value_dim, .. }) => {
            let group = value_heads / key_heads;
            if storage.fused_delta_input {
                let [q, k, v, gates] = runs(key_heads, [key_dim, key_dim, group * value_dim, group * value_dim]);
                list.push((Role::DeltaInput, Role::DeltaInput, [q, k, v].concat()));
                list.push((Role::DeltaInput, Role::DeltaGate, gates));
            }
            if storage.fused_delta_rates {
                let [beta, alpha] = runs(key_heads, [group; 2]);
                list.extend([(Role::DeltaBeta, Role::DeltaBeta, beta), (Role::DeltaBeta, Role::DeltaAlpha, alpha)]);
            }
        }
        Mixer::Latent(_) | Mixer::Compressed(_) | Mixer::None => {}
    }
    if storage.interleaved_indexer
        && let Some(latent) = layer.latent()
        && let Some(indexer) = layer.indexer()
    {
        let width = indexer.keys.width;
        let key: Vec<_> = half_split(1, 0, latent.rope_dim).into_iter().chain(latent.rope_dim..width).collect();
        list.push((Role::IndexQuery, Role::IndexQuery, of_each_head(indexer.heads, width, key.iter().copied())));
        list.push((Role::IndexPoolValue, Role::IndexPoolValue, key));
    }
    list
}

/// Splits every head into consecutive runs of `lengths` rows. Returns each run's row indices over all heads.
pub(super) fn runs<const N: usize>(heads: usize, lengths: [usize; N]) -> [Vec<usize>; N] {
    let width = lengths.iter().sum();
    let mut end = 0;
    lengths.map(|length| {
        end += length;
        of_each_head(heads, width, end - length..end)
    })
}

/// The rows `rows` of each of `heads` heads that have `width` rows.
fn of_each_head(heads: usize, width: usize, rows: impl Iterator<Item = usize> + Clone) -> Vec<usize> {
    (0..heads).flat_map(|head| rows.clone().map(move |row| head * width + row)).collect()
}

/// The row order that converts interleaved rotary pairs to the half-split layout. A head has `plain` rows, then
/// `rotated` ones.
fn half_split(heads: usize, plain: usize, rotated: usize) -> Vec<usize> {
    let width = plain + rotated;
    of_each_head(heads, width, (0..plain).chain((plain..width).step_by(2)).chain((plain + 1..width).step_by(2)))
}
