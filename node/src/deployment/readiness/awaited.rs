//! Says why the nodes that should run missing layers do not.

use std::collections::BTreeSet;

use coel_gossip::membership::liveness::Liveness;

use crate::mesh::MeshView;

/// The labels of the members that are up, and of those that are down.
pub(super) struct Awaited {
    up: BTreeSet<String>,
    down: BTreeSet<String>,
}

impl Awaited {
    pub fn of(view: &MeshView) -> Self {
        let labels = view.mesh().labels();
        let up =
            view.each_member(|node, peer| peer.is_none_or(|it| it.liveness == Liveness::Up).then(|| labels.of(node)));
        Self { up: up.into_values().collect(), down: view.down().iter().map(|&node| labels.of(node)).collect() }
    }

    /// Such as `laptop is down, desk is still loading`.
    pub fn describe(&self, labels: &[String]) -> String {
        Vec::from_iter(labels.iter().map(|label| format!("{label} is {}", self.state_of(label)))).join(", ")
    }

    fn state_of(&self, label: &str) -> &'static str {
        if self.down.contains(label) {
            "down"
        } else if self.up.contains(label) {
            "still loading"
        } else {
            "not responding"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_awaited_node_is_named_with_its_state() {
        let awaited = Awaited { up: ["desk".to_owned()].into(), down: ["laptop".to_owned()].into() };
        let text = awaited.describe(&["attic", "desk", "laptop"].map(String::from));
        assert_eq!(text, "attic is not responding, desk is still loading, laptop is down");
    }
}
