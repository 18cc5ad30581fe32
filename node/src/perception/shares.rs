//! Divides a node's allowance among the models that it has loaded. Pure.

use coel_placement::Allowance;

/// One model's part of the node's `allowance`. `budget_bytes` is that model's budget, and `all_bytes` is the sum over
/// all loaded models. Memory that belongs to no model is given up first. Beyond that, the models shrink in proportion
/// to their budgets. A model that has no budget yet gets the node's whole allowance.
pub fn part_of(mut allowance: Allowance, budget_bytes: Option<u64>, all_bytes: u64) -> Allowance {
    if let Some((allowed_bytes, budget_bytes)) = allowance.memory_bytes.zip(budget_bytes) {
        let part = || (u128::from(allowed_bytes) * u128::from(budget_bytes) / u128::from(all_bytes)) as u64;
        allowance.memory_bytes = (allowed_bytes < all_bytes).then(part);
    }
    allowance
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn models_give_up_memory_in_proportion_once_the_unused_memory_is_gone() {
        let mut node = Allowance::default();
        assert_eq!(part_of(node, Some(30), 100), node);
        (node.memory_bytes, node.busy) = (Some(50), true);
        let part = |budget_bytes, all_bytes| part_of(node, budget_bytes, all_bytes).memory_bytes;
        assert_eq!([part(Some(30), 100), part(Some(70), 100)], [Some(15), Some(35)]);
        assert_eq!([part(Some(30), 50), part(Some(0), 0)], [None, None]);
        assert_eq!([part_of(node, Some(100), 100), part_of(node, None, 100)], [node, node]);
        assert!(part_of(node, Some(30), 50).busy);
    }
}
