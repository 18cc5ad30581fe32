//! The lossy settings that have no effect in the present layout. Pure.

use coel_common::rounding::WireMode;

use crate::config::NodeConfig;

/// The flags that stages ignore, even where they call experts.
const NEED_ALL_LAYERS: [&str; 2] = ["--prune", "--gate-kl"];

/// The lossy settings that a node was started with.
#[derive(Clone, Debug, Default)]
pub(crate) struct LossyFlags {
    pub has_quality: bool,
    /// The flags that change only calls of experts on other nodes.
    pub for_calls: Vec<&'static str>,
}

/// What this node sends to others when it serves a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Traffic {
    pub calls_experts: bool,
    /// Whether its requests run on its own copy of all layers.
    pub runs_all_layers: bool,
    /// Whether its route has stages on several nodes.
    pub crosses_nodes: bool,
}

impl LossyFlags {
    pub fn of(config: &NodeConfig) -> Self {
        let [fuses, prunes] = config.engine.lossy.are_set();
        let flags = [
            ("--fuse", fuses),
            ("--prune", prunes),
            ("--gate-kl", config.gate_kl.is_some()),
            ("--gate-bias", config.is_gate_biased()),
        ];
        Self {
            has_quality: config.kl_budget().is_some() || config.quality != WireMode::EXACT,
            for_calls: flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).collect(),
        }
    }

    /// One sentence for each flag that has no effect.
    pub(super) fn unused(&self, traffic: Traffic) -> Vec<String> {
        let sentence = |flag: &str, why: &str| format!("{flag} has no effect in the present layout: {why}");
        if traffic.calls_experts {
            let ignored =
                self.for_calls.iter().filter(|flag| !traffic.runs_all_layers && NEED_ALL_LAYERS.contains(flag));
            return ignored.map(|flag| sentence(flag, "this node does not run all layers of its requests")).collect();
        }
        let quality = (self.has_quality && !traffic.crosses_nodes)
            .then(|| sentence("--quality", "this node's requests run on one machine"));
        let others = self.for_calls.iter().map(|flag| sentence(flag, "this node calls no experts on other nodes"));
        quality.into_iter().chain(others).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_is_named_only_where_it_does_nothing() {
        let flags = LossyFlags { has_quality: true, for_calls: vec!["--gate-bias", "--prune"] };
        let traffic = |calls_experts, crosses_nodes: bool| Traffic {
            calls_experts,
            runs_all_layers: !crosses_nodes,
            crosses_nodes,
        };
        let named = |calls_experts, crosses_nodes| {
            let sentences = flags.unused(traffic(calls_experts, crosses_nodes));
            sentences.iter().map(|sentence| sentence.split(' ').next().unwrap().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(named(false, false), ["--quality", "--gate-bias", "--prune"]);
        assert_eq!(named(false, true), ["--gate-bias", "--prune"]);
        assert_eq!(named(true, true), ["--prune"]);
        assert!(named(true, false).is_empty());
        assert!(LossyFlags::default().unused(traffic(false, false)).is_empty());
    }
}
