//! The keys of `config.json` that describe [`Ngrams`], and the hash constants that follow from them.

use std::{collections::BTreeSet, ops::Range};

use serde::Deserialize;
use serde_json::Value;

use super::{
    ConfigError, LayerSpec, Ngrams,
    common::{Common, product, size, within},
    invalid,
};

const LAYERS_MAX: usize = 16;
const ROWS_MAX: u64 = 1 << 36;

#[derive(Deserialize)]
struct Keys {
    ple_layer_ids: Option<BTreeSet<usize>>,
    ple_embed_dim: Option<usize>,
    ple_conv_kernel_size: Option<usize>,
    ngram_size: Option<usize>,
    heads_per_ngram: Option<usize>,
    ngram_vocab_size_base: Option<usize>,
    make_ngram_vocab_size_divisible_by: Option<usize>,
    split_ngram_parts: Option<usize>,
    seed: Option<i64>,
    text_eos_token_id: Option<Value>,
    /// The hash constants, which a GGUF file stores instead of a seed.
    ngram_hash: Option<Hash>,
}

#[derive(Clone, Deserialize)]
struct Hash {
    multipliers: Vec<u64>,
    offsets: Vec<u64>,
    sizes: Vec<u64>,
    rows: u64,
    separator: u32,
}

impl Common<'_> {
    /// Adds n-gram embeddings to the layers listed in `ple_layer_ids`. `channels` is the width of their residual.
    pub fn add_ngrams(&self, layers: &mut [LayerSpec], channels: usize) -> Result<(), ConfigError> {
        let keys: Keys = self.keys()?;
        for (index, &id) in keys.ple_layer_ids.iter().flatten().enumerate() {
            // Ids count from 1. An id of 0 wraps around, and is refused as out of range.
            let layer = layers.get_mut(id.wrapping_sub(1)).filter(|layer| layer.delta_net().is_some());
            let why = "it must name at most 16 linear_attention layers, counted from 1";
            let layer = layer.filter(|_| index < LAYERS_MAX).ok_or_else(|| invalid("ple_layer_ids", id, why))?;
            layer.ngrams = Some(keys.ngrams(self, index, channels)?);
        }
        Ok(())
    }
}

impl Keys {
    /// The n-gram embeddings of the model's `index`th table.
    fn ngrams(&self, common: &Common, index: usize, channels: usize) -> Result<Ngrams, ConfigError> {
        let order = within("ngram_size", self.ngram_size.unwrap_or(3), 2..=8, "it must be between 2 and 8")?;
        let per_ngram =
            within("heads_per_ngram", self.heads_per_ngram.unwrap_or(8), 1..=32, "it must be between 1 and 32")?;
        // Each n-gram length from 2 to `order` has its own heads.
        let head_count = (order - 1) * per_ngram;
        let width = size("ple_embed_dim", self.ple_embed_dim.unwrap_or(common.hidden_size))?;
        if !width.is_multiple_of(head_count) {
            return Err(invalid("ple_embed_dim", width, "it must be a multiple of the number of n-gram heads"));
        }
        let conv_kernel = size("ple_conv_kernel_size", self.ple_conv_kernel_size.unwrap_or(4))?;
        product("ple_conv_kernel_size", conv_kernel, order * channels)?;
        let shards = self.split_ngram_parts.unwrap_or(512);
        let shards = within("split_ngram_parts", shards, 1..=4096, "it must be between 1 and 4096")?;
        let hash = match &self.ngram_hash {
            Some(hash) => hash.clone(),
            None => self.derive(common, index, order, head_count)?,
        };
        let why = "it needs a multiplier for each token of an n-gram, and rows inside the table for each head";
        let heads = hash.heads(order, head_count).ok_or_else(|| invalid("ngram_hash", "{...}", why))?;
        Ok(Ngrams {
            order,
            head_dim: width / head_count,
            conv_kernel,
            channels,
            separator: hash.separator,
            multipliers: hash.multipliers.into(),
            heads: heads.into(),
            table_rows: hash.rows as usize,
            shard_rows: (hash.rows as usize).div_ceil(shards),
        })
    }

    /// Derives the hash constants from the seed. Head sizes are consecutive primes, continuing from one table to the
    /// next. Multipliers are odd, and small enough that their product with a token id fits in 63 bits.
    fn derive(&self, common: &Common, index: usize, order: usize, heads: usize) -> Result<Hash, ConfigError> {
        let base = self.ngram_vocab_size_base.unwrap_or(20_000_000);
        let base = within("ngram_vocab_size_base", base, 1..=1 << 28, "it must be between 1 and 2^28")? as u64;
        let primes = (base.max(2)..).filter(|number| (2..=number.isqrt()).all(|factor| number % factor != 0));
        let sizes: Vec<u64> = primes.skip(index * heads).take(heads).collect();
        let padding = self.make_ngram_vocab_size_divisible_by.unwrap_or(128);
        let padding = size("make_ngram_vocab_size_divisible_by", padding)? as u64;
        let seed = (self.seed.unwrap_or(1234) as u64).wrapping_add(10_007 * index as u64);
        let bound = i64::MAX as u64 / common.vocab_size as u64 / 2;
        // The key holds an id, or a list whose first id counts.
        let text_eos =
            self.text_eos_token_id.as_ref().and_then(|ids| ids.get(0).unwrap_or(ids).as_u64()?.try_into().ok());
        Ok(Hash {
            multipliers: (2..).take(order).map(|step| 2 * (split_mix(seed, step) % bound) + 1).collect(),
            offsets: (0..heads).map(|head| sizes[..head].iter().sum()).collect(),
            rows: sizes.iter().sum::<u64>().next_multiple_of(padding),
            sizes,
            separator: text_eos.or(common.eos_token_id.first().copied()).ok_or(ConfigError::Missing("eos_token_id"))?,
        })
    }
}

impl Hash {
    /// The rows of each head; `None` unless the constants are consistent.
    fn heads(&self, order: usize, count: usize) -> Option<Vec<Range<u64>>> {
        let lengths = [self.multipliers.len(), self.offsets.len(), self.sizes.len()];
        if lengths != [order, count, count] || self.rows > ROWS_MAX {
            return None;
        }
        let head = |(start, size): (&u64, &u64)| {
            start.checked_add(*size).filter(|end| *size > 0 && *end <= self.rows).map(|end| *start..end)
        };
        self.offsets.iter().zip(&self.sizes).map(head).collect()
    }
}

/// Output number `step` of the SplitMix64 generator, counted from 1.
fn split_mix(seed: u64, step: u64) -> u64 {
    let state = seed.wrapping_add(step.wrapping_mul(0x9E37_79B9_7F4A_7C15));
    let mixed = (state ^ (state >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}
