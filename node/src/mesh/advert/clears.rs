//! The numbers of the latest [prompt cache clears](crate::mesh::prompt_cache), and how members merge them. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use coel_store::ModelId;

/// Only the latest clears of single models are kept, to bound the advert. This is four times the models of a mesh.
const KEPT_MAX: usize = 32;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Clears {
    /// The latest clear of all models, or 0.
    pub all: u64,
    pub models: BTreeMap<ModelId, u64>,
}

impl Clears {
    pub fn of_all(number: u64) -> Self {
        Self { all: number, ..Self::default() }
    }

    pub fn of_model(model: ModelId, number: u64) -> Self {
        Self { all: 0, models: [(model, number)].into() }
    }

    pub fn highest(&self) -> u64 {
        self.models.values().copied().fold(self.all, u64::max)
    }

    /// The higher number for each scope. A clear of all models does not replace that of one model: the two may have
    /// been numbered by different clocks.
    pub fn merged(self, other: Self) -> Self {
        let mut listed = Vec::from_iter(self.models.into_iter().chain(other.models));
        listed.sort_unstable_by_key(|&(model, number)| Reverse((number, model)));
        let mut models = BTreeMap::new();
        for (model, number) in listed {
            if models.len() < KEPT_MAX {
                models.entry(model).or_insert(number);
            }
        }
        Self { all: self.all.max(other.all), models }
    }

    /// The models whose entries a node must delete if it has carried out `done`. `None` is all models.
    pub fn due_after(&self, done: &Self) -> Vec<Option<ModelId>> {
        if self.all > done.all {
            return vec![None];
        }
        let due = self.models.iter().filter(|&(model, number)| done.models.get(model) < Some(number));
        due.map(|(model, _)| Some(*model)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(model: u8, number: u64) -> Clears {
        Clears::of_model(ModelId([model; 32]), number)
    }

    #[test]
    fn a_clear_is_due_once_and_only_for_its_scope() {
        let done = Clears::of_all(9).merged(of(1, 5)).merged(of(2, 7));
        let due = |heard: Clears| done.clone().merged(heard).due_after(&done);
        assert_eq!(due(of(1, 6)), [Some(ModelId([1; 32]))]);
        assert_eq!(due(of(3, 1)), [Some(ModelId([3; 32]))]);
        assert_eq!(due(Clears::of_all(10).merged(of(1, 11))), [None]);
        for known in [of(1, 4), of(1, 5), Clears::of_all(9)] {
            assert!(due(known).is_empty());
        }
    }

    #[test]
    fn a_dropped_clear_is_not_repeated() {
        let done = (0..100).map(|model| of(model, u64::from(model))).fold(Clears::default(), Clears::merged);
        assert_eq!((done.models.len(), done.highest()), (KEPT_MAX, 99));
        assert_eq!(done.clone().merged(of(3, 3)), done);
    }
}
