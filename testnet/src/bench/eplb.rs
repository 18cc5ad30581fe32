//! A placement baseline that uses only load, like DeepSeek's expert-parallelism load balancer (EPLB).
//!
//! Its two steps, [`replicate`] and [`pack`], ignore link costs. Unlike in the original, devices may differ in
//! capacity.

/// Assigns an expert to each of `slots` replicas: every expert once, then repeatedly the one with the highest load per
/// replica. No expert gets more than `most` replicas.
pub fn replicate(load: &[f64], slots: usize, most: usize) -> Vec<usize> {
    let mut replicas = vec![1; load.len()];
    let mut experts: Vec<usize> = (0..load.len()).collect();
    while experts.len() < slots {
        let per_replica = |expert: usize| load[expert] / replicas[expert] as f64;
        let open = (0..load.len()).filter(|&expert| replicas[expert] < most);
        // Ties go to the lowest index.
        let busiest = open.reduce(|best, expert| if per_replica(expert) > per_replica(best) { expert } else { best });
        let Some(next) = busiest else { break };
        replicas[next] += 1;
        experts.push(next);
    }
    experts
}

/// Packs items onto devices with the capacities `takes`: heaviest first, each to the device with the lowest load
/// relative to its capacity. Returns each device's items in assignment order. `fits` may reject a device; an item that
/// fits nowhere is dropped.
pub fn pack(load: &[f64], takes: &[usize], fits: impl Fn(&[usize], usize) -> bool) -> Vec<Vec<usize>> {
    let mut order: Vec<usize> = (0..load.len()).collect();
    order.sort_by(|&a, &b| load[b].total_cmp(&load[a]).then(a.cmp(&b)));
    let mut packs = vec![Vec::new(); takes.len()];
    let mut loads = vec![0.0; takes.len()];
    for item in order {
        let share = |pack: usize| loads[pack] / takes[pack] as f64;
        let open = (0..takes.len()).filter(|&pack| packs[pack].len() < takes[pack] && fits(&packs[pack], item));
        if let Some(pack) = open.reduce(|best, pack| if share(pack) < share(best) { pack } else { best }) {
            packs[pack].push(item);
            loads[pack] += load[item];
        }
    }
    packs
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example that DeepSeek published: 12 experts in 4 groups, 16 replicas, 2 nodes of 4 devices each.
    #[test]
    fn matches_the_published_example() {
        let layers = [
            [90, 132, 40, 61, 104, 165, 39, 4, 73, 56, 183, 86],
            [20, 107, 104, 64, 19, 197, 187, 157, 172, 86, 16, 27],
        ];
        let expected =
            [[5, 6, 5, 7, 8, 4, 3, 4, 10, 9, 10, 2, 0, 1, 11, 1], [7, 10, 6, 8, 6, 11, 8, 9, 2, 4, 5, 1, 5, 0, 3, 1]];
        for (load, expected) in layers.iter().zip(expected) {
            let load: Vec<f64> = load.iter().map(|&tokens| f64::from(tokens)).collect();
            let groups: Vec<f64> = load.chunks(3).map(|group| group.iter().sum()).collect();
            let mut placed = Vec::new();
            for groups in pack(&groups, &[2, 2], |_, _| true) {
                let experts: Vec<usize> = groups.iter().flat_map(|group| group * 3..group * 3 + 3).collect();
                let loads: Vec<f64> = experts.iter().map(|&expert| load[expert]).collect();
                let replicas = replicate(&loads, 8, usize::MAX);
                let count = |expert: usize| replicas.iter().filter(|other| **other == expert).count() as f64;
                let shares: Vec<f64> = replicas.iter().map(|&expert| loads[expert] / count(expert)).collect();
                let devices = pack(&shares, &[2; 4], |_, _| true);
                placed.extend(devices.iter().flatten().map(|&replica| experts[replicas[replica]]));
            }
            assert_eq!(placed, expected);
        }
    }
}
