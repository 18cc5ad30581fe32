//! The decisions of a run: the validation split, the order of examples, micro-batches and the experts to train.
//!
//! All are pure functions of their arguments. In particular a step's examples follow from its number, so a checkpoint
//! needs no random state.

use std::{
    collections::{BTreeSet, HashSet},
    ops::Range,
};

use coel_adapters::Target;
use coel_weights::config::{LayerSpec, Recurrence};
use rand::{SeedableRng, seq::SliceRandom};
use rand_chacha::ChaCha8Rng;

use crate::{Settings, data::Example};

/// More held-out records would slow validation without improving it much.
const VALIDATION_RECORDS_MAX: usize = 200;
/// By default, a run uses the fewest epochs from `EPOCHS_MIN` to `EPOCHS_MAX` that reach `STEPS_MIN` steps.
const EPOCHS_MIN: usize = 3;
const EPOCHS_MAX: usize = 10;
const STEPS_MIN: usize = 40;

/// Selects an independent random stream for each kind of shuffle.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    Split,
    Training,
    Replay,
    Anchors,
}

/// `0..count` in the order of pass `epoch`.
pub(crate) fn shuffled(count: usize, seed: u64, purpose: Purpose, epoch: usize) -> Vec<usize> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    // The two low bits hold the purpose.
    rng.set_stream((epoch as u64) << 2 | purpose as u64);
    let mut order: Vec<_> = (0..count).collect();
    order.shuffle(&mut rng);
    order
}

/// Splits records, each a list of examples, into training and validation examples. Copies of a record stay on one side.
/// `None` if there are fewer than two different records.
pub(crate) fn split(records: Vec<Vec<Example>>, settings: &Settings) -> Option<(Vec<Example>, Vec<Example>)> {
    let mut seen = HashSet::new();
    let distinct: Vec<_> = records.iter().filter(|record| seen.insert(*record)).collect();
    if distinct.len() < 2 {
        return None;
    }
    // The share is a percentage, and the count is rounded to the nearest record.
    let count = ((distinct.len() * usize::from(settings.validation_share) + 50) / 100).clamp(1, VALIDATION_RECORDS_MAX);
    let order = shuffled(distinct.len(), settings.seed, Purpose::Split, 0);
    let held: Vec<_> = order[..count].iter().map(|index| distinct[*index].clone()).collect();
    let held_set: HashSet<_> = held.iter().collect();
    let training = records.into_iter().filter(|record| !held_set.contains(record)).flatten().collect();
    Some((training, held.concat()))
}

/// The number of steps in a run over `examples` examples.
pub(crate) fn steps(settings: &Settings, examples: usize) -> usize {
    let per_epoch = examples.div_ceil(settings.batch_size);
    let epochs = settings.epochs.unwrap_or_else(|| STEPS_MIN.div_ceil(per_epoch).clamp(EPOCHS_MIN, EPOCHS_MAX));
    settings.steps.unwrap_or(epochs * per_epoch)
}

/// The indices of a step's new examples. An epoch uses each once, in batches of nearly equal size.
pub(crate) fn batch(settings: &Settings, examples: usize, step: usize) -> Vec<usize> {
    let per_epoch = examples.div_ceil(settings.batch_size);
    let epoch = step / per_epoch;
    let index = step % per_epoch;
    let range = index * examples / per_epoch..(index + 1) * examples / per_epoch;
    if settings.no_shuffle {
        return range.collect();
    }
    shuffled(examples, settings.seed, Purpose::Training, epoch)[range].to_vec()
}

/// The `per_step` indices of `step`, taken round-robin from `0..count`.
pub(crate) fn cycle(count: usize, per_step: usize, step: usize) -> impl Iterator<Item = usize> {
    let per_step = per_step.min(count);
    (step * per_step..(step + 1) * per_step).map(move |index| index % count)
}

/// Groups consecutive sequences into batches of at most `rows_max` rows, counting a common prefix once. A longer
/// sequence is a batch by itself.
pub(crate) fn micro_batches(sequences: &[&[u32]], rows_max: usize, sequences_max: usize) -> Vec<Range<usize>> {
    let mut batches = Vec::new();
    let mut start = 0;
    let mut rows = 0;
    for (index, sequence) in sequences.iter().enumerate() {
        let common = |other: &&[u32]| other.iter().zip(*sequence).take_while(|(one, other)| one == other).count();
        let shared_prefix = sequences[start..index].iter().map(common).max().unwrap_or(0);
        rows += sequence.len() - shared_prefix;
        let has_too_many_rows = rows > rows_max && index > start;
        if has_too_many_rows || index - start == sequences_max {
            batches.push(start..index);
            start = index;
            rows = sequence.len();
        }
    }
    if start < sequences.len() {
        batches.push(start..sequences.len());
    }
    batches
}

/// Whether a run trains `target`, a matrix of `layer` outside its routed experts.
pub(crate) fn trains(settings: &Settings, layer: &LayerSpec, target: Target) -> bool {
    match target {
        // Dense layers train their feed-forward block instead of experts. Matrices that all experts share stay frozen.
        Target::Gate | Target::Up | Target::Down => layer.experts().is_none() && settings.expert_share > 0,
        Target::RoutedDown | Target::RoutedUp => false,
        // PEFT refuses to load an adapter that updates Mamba's `out_proj`.
        Target::Output => layer.delta_net().is_none_or(|net| net.recurrence != Recurrence::Mamba2),
        _ => true,
    }
}

/// The smallest set of experts that has `percent` of the gate weight `mass`.
pub(crate) fn covering_experts(mass: &[f64], percent: u8) -> BTreeSet<usize> {
    let mut order: Vec<_> = (0..mass.len()).collect();
    order.sort_by(|one, other| mass[*other].total_cmp(&mass[*one]));
    let mut missing = mass.iter().sum::<f64>() * f64::from(percent) / 100.0;
    let mut covering = BTreeSet::new();
    for expert in order {
        // At 100 percent, experts without any weight are included too.
        let is_needed = missing > 0.0 || percent == 100;
        if !is_needed {
            break;
        }
        missing -= mass[expert];
        covering.insert(expert);
    }
    covering
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A resumed run must see its examples in the order that the release which started it would have used.
    #[test]
    fn shuffles_are_pinned() {
        assert_eq!(shuffled(10, 7, Purpose::Split, 0), [0, 7, 5, 2, 9, 1, 6, 8, 3, 4]);
        assert_eq!(shuffled(10, 7, Purpose::Training, 3), [7, 3, 4, 6, 1, 2, 9, 8, 0, 5]);
        assert_eq!(shuffled(100_000, 7, Purpose::Replay, 0)[..4], [45920, 44407, 41320, 49996]);
    }

    #[test]
    fn duplicate_records_stay_in_one_split() {
        let records = |count: u32| (0..60).map(|index| vec![Example::text(vec![0, index % count])]).collect();
        let (training, validation) = split(records(20), &Settings::default()).unwrap();
        assert_eq!((training.len(), validation.len()), (54, 2));
        assert!(validation.iter().all(|example| !training.contains(example)));
        assert_eq!(split(records(2), &Settings::default()).unwrap().1.len(), 1);
        assert!(split(records(1), &Settings::default()).is_none());
    }

    #[test]
    fn an_epoch_uses_every_example_once_in_a_new_order() {
        let settings = Settings::default();
        let epoch = |steps: Range<usize>| steps.flat_map(|step| batch(&settings, 17, step)).collect::<Vec<_>>();
        let (mut first, second) = (epoch(0..3), epoch(3..6));
        assert_ne!(first, second);
        first.sort_unstable();
        assert_eq!(first, (0..17).collect::<Vec<_>>());
        assert_eq!([0, 1, 2].map(|step| batch(&settings, 17, step).len()), [5, 6, 6]);
        assert_eq!([1, 50, 8000].map(|examples| steps(&settings, examples)), [10, 42, 3000]);
    }

    #[test]
    fn a_common_prefix_counts_once_in_a_micro_batch() {
        let sequences: [&[u32]; 5] = [&[1, 2, 3], &[1, 2, 4], &[1, 5], &[6; 9], &[1]];
        assert_eq!(micro_batches(&sequences, 5, 9), [0..3, 3..4, 4..5]);
        assert_eq!(micro_batches(&sequences, 4, 9), [0..2, 2..3, 3..4, 4..5]);
        assert_eq!(micro_batches(&sequences, 99, 2), [0..2, 2..4, 4..5]);
        assert!(micro_batches(&[], 4, 9).is_empty());
    }

    #[test]
    fn the_most_used_experts_are_chosen_until_they_cover_the_share() {
        let chosen = |percent| Vec::from_iter(covering_experts(&[1.0, 5.0, 0.0, 4.0], percent));
        assert_eq!([0, 50, 51, 99, 100].map(chosen), [vec![], vec![1], vec![1, 3], vec![0, 1, 3], vec![0, 1, 2, 3]]);
    }
}
