//! The optional instructions of a GPU's kernels.

use serde::{Deserialize, Serialize};

/// The optional instructions that kernels use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Variant {
    /// Int8 tensor cores in matmuls. On a working device they change no result, and neither do subgroups.
    pub tensor_cores: bool,
    pub subgroups: bool,
    /// Attention on f16 tensor cores, in the caches that are created meanwhile. It changes the kernel class.
    pub f16_attention: bool,
}

impl Variant {
    /// The variants that give the same results with fewer instructions, the fastest first.
    pub fn simpler(self) -> Vec<Self> {
        let plain = Self { tensor_cores: false, subgroups: false, ..self };
        match (self.tensor_cores, self.subgroups) {
            (true, true) => vec![Self { subgroups: false, ..self }, Self { tensor_cores: false, ..self }, plain],
            (false, false) => Vec::new(),
            _ => vec![plain],
        }
    }

    /// Like [`simpler`](Self::simpler), but includes the variants of another kernel class.
    pub fn simpler_in_any_class(self) -> Vec<Self> {
        if !self.f16_attention {
            return self.simpler();
        }
        let portable = Self { f16_attention: false, ..self };
        [vec![portable], self.simpler(), portable.simpler()].concat()
    }

    /// Names the instructions of `full` that this variant lacks.
    pub fn lacks(self, full: Self) -> Option<String> {
        let all = [
            ("tensor cores", full.tensor_cores && !self.tensor_cores),
            ("subgroups", full.subgroups && !self.subgroups),
            ("f16 attention", full.f16_attention && !self.f16_attention),
        ];
        let names = Vec::from_iter(all.into_iter().filter_map(|(name, is_lacking)| is_lacking.then_some(name)));
        (!names.is_empty()).then(|| names.join(" and "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL: Variant = Variant { tensor_cores: true, subgroups: true, f16_attention: true };

    #[test]
    fn only_a_change_of_class_gives_up_f16_attention() {
        let lacking = |variants: Vec<Variant>| Vec::from_iter(variants.iter().flat_map(|it| it.lacks(FULL)));
        assert_eq!(lacking(FULL.simpler()), ["subgroups", "tensor cores", "tensor cores and subgroups"]);
        let all = FULL.simpler_in_any_class();
        assert_eq!((all.len(), all[6]), (7, Variant::default()));
        assert_eq!(lacking(all)[0], "f16 attention");
    }
}
