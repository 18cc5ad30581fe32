//! Describes the controlled conditions of a scenario's two runs. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use super::scenario::Scenario;

/// Describes which conditions were equal across runs and nodes. `late` is the 99th percentile of how late the link
/// emulator delivered packets.
pub fn held_equal(scenario: &Scenario, late: Duration) -> Vec<String> {
    let mut equal =
        vec!["Both runs send the same requests to the same nodes in the same order, at temperature 0.".to_owned()];
    equal.extend(speeds(scenario));
    if scenario.nodes.len() > 1 {
        let late_ms = late.as_secs_f64() * 1e3;
        equal.push(format!("99 % of the packets were delivered less than {late_ms:.2} ms late."));
    }
    equal
}

/// Describes the nodes' relative compute speeds.
fn speeds(scenario: &Scenario) -> Vec<String> {
    let nodes = || scenario.nodes.iter();
    let emulated = nodes().filter_map(|node| Some((&node.name, node.compute?)));
    let mut speeds: Vec<_> = emulated
        .map(|(name, speed)| format!("{name} emulates {} GB/s and {} GFLOP/s.", speed.gb_s, speed.gflop_s))
        .collect();
    let cores: BTreeSet<_> = nodes().flat_map(|node| &node.cores).collect();
    let all_are_pinned = nodes().all(|node| !node.cores.is_empty());
    let cores_are_disjoint = nodes().map(|node| node.cores.len()).sum::<usize>() == cores.len();
    if !speeds.is_empty() {
        speeds.push("Nothing is computed: replies are meaningless, and expert popularity is random.".into());
    } else if all_are_pinned && cores_are_disjoint {
        speeds.push("Each node computes on cores of its own.".into());
    } else {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        speeds.push(format!("The nodes share {cores} cores of one machine: a node computes slower while others do."));
    }
    let slowed = nodes().filter(|node| node.speed.0 < 1.0);
    speeds.extend(slowed.map(|node| format!("{} is limited to {} % CPU time.", node.name, node.speed.0 * 100.0)));
    speeds
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn speed_differences_are_reported() {
        for (nodes, told) in [
            ("{ name = 'a' }, { name = 'b', cores = [1] }", "The nodes share"),
            ("{ name = 'a', cores = [0, 1] }, { name = 'b', cores = [1] }", "The nodes share"),
            ("{ name = 'a', cores = [0] }, { name = 'b', cores = [1] }", "cores of its own"),
            ("{ name = 'a' }, { name = 'b', speed = '25%' }", "b is limited to 25 %"),
            ("{ name = 'a', compute = { gb_s = 0.5, gflop_s = 2 } }", "a emulates 0.5 GB/s and 2 GFLOP/s"),
        ] {
            let scenario: Scenario = toml::from_str(&format!("nodes = [{nodes}]")).unwrap();
            let equal = held_equal(&scenario, Duration::from_micros(512));
            assert!(equal.iter().any(|line| line.contains(told)), "{nodes}: {equal:?}");
            assert_eq!(equal.iter().any(|line| line.contains("0.51 ms")), scenario.nodes.len() > 1);
        }
    }
}
