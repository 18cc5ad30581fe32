//! `--layer` and `--expert`: expands lists and ranges into the individual parts that a request names.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use anyhow::{anyhow, bail};
use clap::Args;
use coel_store::ExpertId;

use crate::catalog::inventory::parts::{Extent, Selection};
use crate::config::spelling;

/// Ranges that end at or above this number are checked against the model before they are expanded.
const EXPANDED_MAX: u64 = 1024;

/// A layer and an expert index, not yet checked against a model.
type Expert = (u64, u64);

/// Parts of the model.
#[derive(Debug, Args)]
pub struct Which {
    /// Experts as LAYER.INDEX, in a list or range such as 3.17,4.0-4.7; can be repeated.
    #[arg(long, value_name = "EXPERTS", value_parser = experts)]
    expert: Vec<List<Expert>>,
    /// All parts of these layers, in a list or range such as 0-3,5; can be repeated.
    #[arg(long, value_name = "LAYERS", value_parser = layers)]
    layer: Vec<List<u64>>,
}

#[derive(Debug, Clone)]
struct List<T>(Vec<RangeInclusive<T>>);

fn layers(text: &str) -> anyhow::Result<List<u64>> {
    if ["all", "*"].contains(&text) {
        bail!("for the whole model, leave out --layer; `fetch` and `push` then take --all");
    }
    // `coel weights ls` prints layers as `layer.N`.
    Ok(List(spelling::ranges(&text.replace("layer.", ""))?))
}

fn experts(text: &str) -> anyhow::Result<List<Expert>> {
    let expert = |text: &str| {
        let numbers = text.split_once('.').and_then(|(layer, index)| layer.parse().ok().zip(index.parse().ok()));
        numbers.ok_or_else(|| {
            anyhow!("'{text}' is not an expert; write LAYER.INDEX, e.g. 3.17 or 3.0-3.7,4.2, or use --layer for a whole layer")
        })
    };
    let range = |(first_text, last_text): (String, String)| {
        let first: Expert = expert(&first_text)?;
        let (first_layer, _) = first;
        // In `3.0-7`, the end is an index in the same layer.
        let last: Expert = match last_text.parse() {
            Ok(index) => (first_layer, index),
            Err(_) => expert(&last_text)?,
        };
        if last < first {
            let (layer, index) = last;
            return Err(anyhow!("{first_text}-{last_text} runs backwards; write {layer}.{index}-{first_text}"));
        }
        Ok(first..=last)
    };
    // `3:17` is a misspelled expert, not a range.
    if text.contains(':') && !text.contains('.') {
        expert(text)?;
    }
    spelling::range_texts(text)?.into_iter().map(range).collect::<Result<_, _>>().map(List)
}

impl Which {
    pub fn is_any(&self) -> bool {
        !(self.expert.is_empty() && self.layer.is_empty())
    }

    fn experts(&self) -> impl Iterator<Item = &RangeInclusive<Expert>> {
        self.expert.iter().flat_map(|list| &list.0)
    }

    fn layers(&self) -> impl Iterator<Item = &RangeInclusive<u64>> {
        self.layer.iter().flat_map(|list| &list.0)
    }

    /// Expands the ranges without knowing the model; the node later checks that the parts exist. Returns `None` if a
    /// range of experts spans several layers, or if any range reaches [`EXPANDED_MAX`]. Those need the model's
    /// [`Extent`].
    pub fn expand(&self) -> Option<Selection> {
        let small = |number: u64| (number < EXPANDED_MAX).then_some(number as u16);
        let mut experts = BTreeSet::new();
        let mut layers = BTreeSet::new();
        for range in self.layers() {
            layers.extend(small(*range.start())?..=small(*range.end())?);
        }
        for range in self.experts() {
            let ((layer, first), (last_layer, last)) = range.clone().into_inner();
            if layer != last_layer {
                return None;
            }
            let layer = small(layer)?;
            experts.extend((small(first)?..=small(last)?).map(|index| ExpertId::new(layer, index)));
        }
        Some(Selection::These { experts: Vec::from_iter(experts), layers: Vec::from_iter(layers) })
    }

    /// Expands the ranges to the parts that `model` has. Fails if a range reaches beyond the model.
    pub fn within(&self, model: &Extent) -> anyhow::Result<Selection> {
        self.layers().try_for_each(|range| model.check_layer(*range.end()))?;
        let mut ends = self.experts().flat_map(|range| [range.start(), range.end()]);
        ends.try_for_each(|&(layer, index)| model.check_expert(layer, index))?;
        let has_expert =
            |id: &ExpertId| self.experts().any(|range| range.contains(&(u64::from(id.layer), u64::from(id.index))));
        let has_layer = |layer: &u16| self.layers().any(|range| range.contains(&u64::from(*layer)));
        Ok(Selection::These {
            experts: model.experts.iter().copied().filter(has_expert).collect(),
            layers: model.layers.iter().copied().filter(has_layer).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The parts that these flags select in a model of three layers. The last two layers have three experts each.
    fn select(layer: &[&str], expert: &[&str]) -> anyhow::Result<String> {
        let which = Which {
            layer: layer.iter().map(|text| layers(text)).collect::<Result<_, _>>()?,
            expert: expert.iter().map(|text| experts(text)).collect::<Result<_, _>>()?,
        };
        let model = Extent::of_parts("layer.0 layer.1 layer.2 head 1.0 1.1 1.2 2.0 2.1 2.2".split(' '));
        let selection = which.within(&model)?;
        assert!(which.expand().is_none_or(|expanded| expanded == selection));
        let Selection::These { experts, layers } = selection else { unreachable!() };
        Ok(layers
            .iter()
            .map(u16::to_string)
            .chain(experts.iter().map(ExpertId::to_string))
            .collect::<Vec<_>>()
            .join(" "))
    }

    #[test]
    fn lists_and_ranges_select_each_part_once() {
        assert_eq!(select(&["1-2", "layer.0,1"], &[]).unwrap(), "0 1 2");
        assert_eq!(select(&[], &["1.0-1, 2.1–2.2", "1.1"]).unwrap(), "1.0 1.1 2.1 2.2");
        assert_eq!(select(&["0"], &["1.2-2.1"]).unwrap(), "0 1.2 2.0 2.1");
    }

    #[test]
    fn errors_suggest_a_fix_or_name_the_last_part() {
        for (text, fix) in [("0-3", "no layer 3; the last one is 2"), ("99999", "no layer 99999"), ("all", "--all")] {
            let error = select(&[text], &[]).unwrap_err().to_string();
            assert!(error.contains(fix), "{error}");
        }
        for (text, fix) in [
            ("1.3", "in layer 1 the last one is 1.2"),
            ("1.0-70000", "no expert 1.70000"),
            ("3.0", "the last one is 2.2"),
            ("0.0", "layer 0 has no experts"),
            ("1.2-0", "write 1.0-1.2"),
            ("1.0..1.2", "write 1.0-1.2"),
            ("1.0,2", "LAYER.INDEX"),
            ("1:2", "LAYER.INDEX"),
        ] {
            let error = select(&[], &[text]).unwrap_err().to_string();
            assert!(error.contains(fix), "{error}");
        }
    }
}
