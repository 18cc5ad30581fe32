//! Collects the precisions and kernel classes for a usage record. Pure.

use std::collections::BTreeSet;

use coel_api::service::Usage;
use coel_calls::class;
use coel_kernels::is_batch_invariant;
use coel_model::serve::Advanced;
use coel_store::Precision;

/// Records the kernel classes used by one step of a local session. `local` has the precisions of this node's experts,
/// and `trunk` is the trunk's precision. `class_of` returns this node's class for a set of precisions.
pub(super) fn add_local_classes(
    usage: &mut Usage,
    advanced: &Advanced,
    local: &BTreeSet<Precision>,
    trunk: Precision,
    class_of: impl Fn(&BTreeSet<Precision>) -> String,
) {
    let experts = (advanced.pairs_here > 0 && !local.is_empty()).then(|| class_of(local));
    let classes = advanced.classes.iter().cloned().chain(experts).chain([class_of(&[trunk].into())]);
    add_classes(usage, classes, Some(&class_of(&[Precision::Exact].into())));
}

/// Records kernel classes. `own` is this node's class at exact precision, which is listed only if it is not
/// batch-invariant.
pub(super) fn add_classes(usage: &mut Usage, classes: impl IntoIterator<Item = String>, own: Option<&str>) {
    let unnamed = own.filter(|own| is_batch_invariant(own));
    // Remove this node's own class, in case an earlier call listed it while `own` was unknown.
    let is_named = |class: &str| unnamed.is_none_or(|own| !is_part_of(class, own));
    usage.other_classes.retain(|class| is_named(class));
    for class in classes {
        usage.precisions.extend(class::precisions(&class));
        if is_named(&class) && !usage.other_classes.contains(&class) {
            usage.other_classes.push(class);
        }
    }
}

/// Whether `class` is `own`, or that of the experts of `own`: those of `cuda-sm86/exact` are `cuda/exact`.
fn is_part_of(class: &str, own: &str) -> bool {
    class == own || (class == "cuda/exact" && own.starts_with("cuda-sm"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn class_of(precisions: &BTreeSet<Precision>) -> String {
        let names: Vec<_> = precisions.iter().map(|precision| precision.name()).collect();
        format!("cpu-avx2/{}", names.join("+"))
    }

    /// The usage after one advance, with local experts at the `local` precisions and remote ones of these `classes`.
    fn counted(local: &[Precision], classes: &[&str], trunk: Precision) -> Usage {
        let advanced = Advanced {
            pairs_here: local.len() as u64,
            pairs_elsewhere: classes.len() as u64,
            classes: classes.iter().map(|&class| class.into()).collect(),
            ..Advanced::default()
        };
        let mut usage = Usage::default();
        add_local_classes(&mut usage, &advanced, &local.iter().copied().collect(), trunk, class_of);
        usage
    }

    #[test]
    fn an_exact_completion_of_one_class_lists_no_others() {
        let usage = counted(&[Precision::Exact], &["cpu-avx2/exact"], Precision::Exact);
        assert_eq!(usage.precisions, [Precision::Exact].into());
        assert_eq!(usage.other_classes, [] as [String; 0]);
    }

    #[test]
    fn every_precision_used_is_listed() {
        use Precision::{Exact, Q4, Q8};
        let usage = counted(&[Q4], &["cuda/q8 and cpu-avx512/exact"], Exact);
        assert_eq!(usage.precisions, [Q4, Q8, Exact].into());
        assert_eq!(usage.other_classes, ["cuda/q8 and cpu-avx512/exact", "cpu-avx2/q4"]);
        assert_eq!(counted(&[Exact], &["cpu-avx2/q4+q8"], Exact).precisions, [Q4, Q8, Exact].into());
        assert_eq!(counted(&[Exact], &[], Q8).precisions, [Q8, Exact].into(), "the trunk takes part too");
        assert_eq!(counted(&[Q4], &["of an unknown form"], Q4).precisions, [Q4].into());
    }

    #[test]
    fn local_or_remote_burn_kernels_are_not_batch_invariant() {
        use Precision::{Exact, Q8};
        assert!(counted(&[Q8], &["cuda/exact and cpu-avx2/q4"], Exact).is_batch_invariant());
        assert!(!counted(&[Exact], &["cpu-avx2/exact", "burn-cpu/q4"], Exact).is_batch_invariant());
        // Without local experts, as with a dense model.
        let mut usage = Usage::default();
        let burn = |precisions: &BTreeSet<Precision>| class_of(precisions).replace("cpu-avx2", "burn-cpu");
        add_local_classes(&mut usage, &Advanced::default(), &BTreeSet::new(), Exact, burn);
        assert_eq!(usage.other_classes, ["burn-cpu/exact"]);
        let mut sum = counted(&[Exact], &[], Exact);
        sum.add(usage);
        assert!(!sum.is_batch_invariant());
    }

    #[test]
    fn a_repeated_class_is_listed_once() {
        let mut usage = counted(&[Precision::Q4], &["cpu-avx512/q8"], Precision::Q8);
        let again = Advanced { pairs_elsewhere: 2, classes: vec!["cpu-avx512/q8".into()], ..Advanced::default() };
        add_local_classes(&mut usage, &again, &BTreeSet::new(), Precision::Q8, class_of);
        assert_eq!(usage.other_classes, ["cpu-avx512/q8", "cpu-avx2/q4", "cpu-avx2/q8"]);
        assert_eq!(usage.precisions, [Precision::Q4, Precision::Q8].into());
    }

    #[test]
    fn a_gpu_with_tensor_cores_does_not_list_the_experts_of_other_gpus() {
        let mut usage = Usage::default();
        add_classes(
            &mut usage,
            ["cuda/exact", "cuda/q4", "cuda-sm89/exact"].map(String::from),
            Some("cuda-sm86/exact"),
        );
        assert_eq!(usage.other_classes, ["cuda/q4", "cuda-sm89/exact"]);
    }

    #[test]
    fn own_kernel_class_is_removed_from_other_classes_once_known() {
        let (mut usage, classes) = (Usage::default(), ["cpu-avx2/exact", "cuda/q4"].map(String::from));
        add_classes(&mut usage, classes.clone(), None);
        assert_eq!(usage.other_classes, classes);
        add_classes(&mut usage, classes, Some("cpu-avx2/exact"));
        assert_eq!(usage.other_classes, ["cuda/q4"]);
        assert_eq!(usage.precisions, [Precision::Q4, Precision::Exact].into());
    }
}
