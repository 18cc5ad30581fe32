//! Combines adapters by their products `B A`.
//!
//! Averaging A and B separately would add cross terms between unrelated adapters. Stacking them is exact: the ranks add
//! up, and an SVD can then bring the rank down again.

mod svd;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use crate::{Adapter, AdapterError, Lora, Metadata, RANK_MAX, Target, lora::check_rank};

/// Options for [`merge`].
#[derive(Clone, Debug, Default)]
pub struct MergeOptions {
    /// Truncate each update to at most this rank. Without it the result is exact, and its ranks are the sums of the
    /// inputs'.
    pub rank: Option<usize>,
    /// Add the weighted updates instead of averaging them. Weights may then be negative, and token counts are not used.
    pub sum: bool,
}

/// The result of [`merge`].
#[derive(Clone, Debug)]
pub struct Merged {
    pub adapter: Adapter,
    /// Relative truncation error in the Frobenius norm, over all updates.
    pub error: f64,
}

/// The weighted mean, or sum, of the updates of `inputs`, each given with its weight. A missing update counts as zero.
///
/// In a mean, an adapter's weight for a routed expert is also multiplied by the share of its training tokens that the
/// expert received, provided that every input has [token counts](Metadata::expert_tokens) for the layer. An expert that
/// only one adapter's data used therefore keeps that adapter's whole update.
pub fn merge(inputs: &[(&Adapter, f32)], options: &MergeOptions) -> Result<Merged, AdapterError> {
    check(inputs, options)?;
    let (Adapter { base, range, .. }, _) = inputs[0];
    let mut adapter =
        Adapter { base: base.clone(), range: range.clone(), metadata: metadata(inputs), layers: BTreeMap::new() };
    let places: BTreeSet<_> = inputs
        .iter()
        .flat_map(|(input, _)| &input.layers)
        .flat_map(|(layer, updates)| updates.pairs().map(|(target, _)| (*layer, target)))
        .collect();
    // Squared Frobenius norms, summed over the updates: of what truncation discards, and of the whole.
    let mut removed: f64 = 0.0;
    let mut total: f64 = 0.0;
    let mut common_scale = None;
    for (layer, target) in places {
        let terms = nonzero_terms(inputs, options, layer, target);
        let Some(&(first, _)) = terms.first() else { continue };
        let expected = first.shape();
        // Every merged update gets the scale of the very first term.
        let scale = *common_scale.get_or_insert(first.scale());
        if let Some((other, _)) = terms.iter().find(|(lora, _)| lora.shape() != expected) {
            return Err(AdapterError::Shape { layer, target, found: other.shape(), expected });
        }

        let mut stack = stack(&terms, scale);
        if !stack.a.iter().chain(&stack.bt).all(|value| value.is_finite()) {
            return Err(AdapterError::NotFinite { layer, target });
        }
        if let Some(rank) = options.rank {
            let truncated = svd::truncate(stack, rank);
            removed += truncated.removed;
            total += truncated.total;
            stack = truncated.factors;
        } else if stack.rank > RANK_MAX {
            let why = format!(
                "the ranks add up to {}, and the limit is {RANK_MAX}; choose a rank to truncate to",
                stack.rank
            );
            return Err(AdapterError::Merge(why));
        }
        if stack.rank > 0 {
            adapter.layers.entry(layer).or_default().insert(target, Lora::new(stack.rank, scale, stack.a, stack.bt)?);
        }
    }
    let error = if total > 0.0 { (removed / total).sqrt() } else { 0.0 };
    adapter.metadata.rank = adapter.rank();
    adapter.metadata.alpha = common_scale.unwrap_or(1.0) * adapter.rank() as f32;
    adapter.metadata.figures.insert("merge_error".into(), error);
    Ok(Merged { adapter, error })
}

fn check(inputs: &[(&Adapter, f32)], options: &MergeOptions) -> Result<(), AdapterError> {
    let refuse = |why: String| Err(AdapterError::Merge(why));
    let Some((first, _)) = inputs.first() else { return refuse("no adapters were given".into()) };
    if options.rank.is_some_and(|rank| check_rank(rank).is_err()) {
        return refuse(format!("the rank must be between 1 and {RANK_MAX}"));
    }
    for (input, weight) in inputs {
        input.check_whole()?;
        if !input.base.matches(&first.base) {
            return refuse(format!("the adapters were made for different models: {} and {}", first.base, input.base));
        }
        if !weight.is_finite() {
            return refuse(format!("{weight} is not a valid weight"));
        }
        if *weight < 0.0 && !options.sum {
            return refuse(format!("the weight {weight} is negative, which a sum allows and a mean does not"));
        }
    }
    if inputs.iter().all(|(_, weight)| *weight == 0.0) {
        return refuse("all weights are zero".into());
    }
    Ok(())
}

/// The inputs' updates of `target` that contribute to the result, each with its coefficient.
fn nonzero_terms<'a>(
    inputs: &[(&'a Adapter, f32)],
    options: &MergeOptions,
    layer: usize,
    target: Target,
) -> Vec<(&'a Lora, f64)> {
    let mut terms = Vec::new();
    for (&(input, _), coefficient) in inputs.iter().zip(coefficients(inputs, options, layer, target)) {
        let Some(lora) = input.layer(layer).and_then(|updates| updates.get(target)) else { continue };
        if !lora.is_zero() && coefficient != 0.0 {
            terms.push((lora, coefficient));
        }
    }
    terms
}

/// The coefficient of each input's update of `target`.
fn coefficients(inputs: &[(&Adapter, f32)], options: &MergeOptions, layer: usize, target: Target) -> Vec<f64> {
    let weights: Vec<_> = inputs.iter().map(|(_, weight)| f64::from(*weight)).collect();
    if options.sum {
        return weights;
    }
    // A fraction instead of a count, so that the size of a data set does not override the user's weight.
    let share = |input: &Adapter| {
        let counts = input.metadata.expert_tokens.get(&layer)?;
        let all: f64 = counts.iter().map(|count| *count as f64).sum();
        let count = *counts.get(usize::from(target.expert()?))?;
        (all > 0.0).then_some(count as f64 / all)
    };
    // `None` unless the target is an expert and every input has counts for it.
    let by_tokens: Option<Vec<_>> =
        inputs.iter().map(|(input, weight)| Some(share(input)? * f64::from(*weight))).collect();
    // If no input with a weight used the expert, the plain weights apply.
    let weights = by_tokens.filter(|weights| weights.iter().any(|weight| *weight > 0.0)).unwrap_or(weights);
    let total: f64 = weights.iter().sum();
    weights.iter().map(|weight| weight / total).collect()
}

/// Stacks the factors so that `scale * B A` is the sum of `coefficient * lora`.
fn stack(terms: &[(&Lora, f64)], scale: f32) -> svd::Factors {
    let mut stack = svd::Factors::default();
    for (lora, coefficient) in terms {
        let factor = (coefficient * f64::from(lora.scale()) / f64::from(scale)) as f32;
        stack.rank += lora.rank();
        stack.a.extend(lora.a());
        stack.bt.extend(lora.bt().iter().map(|value| value * factor));
    }
    stack
}

/// Token counts add up, so that a merged adapter can be merged again.
fn metadata(inputs: &[(&Adapter, f32)]) -> Metadata {
    let all = || inputs.iter().filter(|(_, weight)| *weight != 0.0).map(|(input, _)| &input.metadata);
    let mut expert_tokens = BTreeMap::<usize, Vec<u64>>::new();
    for (layer, counts) in all().flat_map(|metadata| &metadata.expert_tokens) {
        if all().all(|metadata| metadata.expert_tokens.contains_key(layer)) {
            let sums = expert_tokens.entry(*layer).or_default();
            sums.resize(sums.len().max(counts.len()), 0);
            sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum = sum.saturating_add(*count));
        }
    }
    Metadata {
        base_model_name: all().find_map(|metadata| metadata.base_model_name.clone()),
        chat_format: all().find_map(|metadata| metadata.chat_format.clone()),
        tokens: all().fold(0, |sum, metadata| sum.saturating_add(metadata.tokens)),
        expert_tokens,
        ..Metadata::default()
    }
}
