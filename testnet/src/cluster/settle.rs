//! Decides from node statuses whether a mesh is ready for requests.
//!
//! [`judge`] evaluates one round of statuses, and [`Patience`] turns verdicts into a decision by counting rounds, not
//! seconds. A mesh passes only if every node reports ready *and* the replicated placement confirms it. No I/O and no
//! clock.

use coel_node::monitor::status::StatusDocument;
use coel_store::{Split, voters_among};

/// Rounds that a fault must persist before it is fatal. A node that has just joined may lack a peer, and the leader may
/// not know a budget yet.
const FAULT_ROUNDS: u32 = 40;
/// Rounds that the state must stay unchanged when budgets guarantee two replicas.
const REPLICATED_STABLE_ROUNDS: u32 = 2;
/// The same when budgets are too tight for that.
const STABLE_ROUNDS: u32 = 8;

/// The target state of a mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wanted {
    /// Number of members.
    pub nodes: usize,
    /// Number of experts in the model.
    pub experts: usize,
    /// Ready replicas of every expert.
    pub replicas: usize,
}

/// The result of one round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The target is reached, at this (applied log index, placement epoch).
    Settled(u64, u64),
    /// The target is not reached yet. Holds a progress message.
    Waiting(String),
    /// A node reports a problem that waiting alone will not fix.
    Fault(String),
}

/// Evaluates one status from each node.
pub(crate) fn judge(statuses: &[StatusDocument], wanted: Wanted) -> Verdict {
    for status in statuses {
        if let Some(problem) = &status.readiness.problem {
            return Verdict::Fault(format!("{}: {problem}", status.name));
        }
    }
    if statuses.len() < wanted.nodes {
        return Verdict::Waiting(format!("{} of {} nodes respond", statuses.len(), wanted.nodes));
    }
    let members = statuses.iter().map(|status| status.nodes.len()).min().unwrap_or(0);
    if members < wanted.nodes {
        return Verdict::Waiting(format!("{members} of {} nodes are known to all members", wanted.nodes));
    }
    // The planner's complaint counts only now, because memory may be short until all nodes have joined.
    if let Some(reason) = statuses.iter().find_map(|status| status.planner.as_ref()) {
        return Verdict::Fault(reason.clone());
    }
    let ready = statuses.iter().filter(|status| status.readiness.ready).count();
    if ready < statuses.len() {
        return Verdict::Waiting(progress(statuses, ready));
    }
    // Under `--split experts`, stages serve only until the nodes have the weights of the final layout.
    let is_interim =
        |status: &StatusDocument| status.deployment.split == Split::Experts && !status.deployment.stages.is_empty();
    if statuses.iter().any(is_interim) {
        let pending = statuses.iter().find_map(|status| status.deployment.pending.as_ref());
        let fetched = pending.map_or(0, |pending| pending.fetched.len());
        return Verdict::Waiting(format!("an interim layout serves, {fetched} node(s) have fetched the final one"));
    }
    let first = &statuses[0];
    let is_dense = wanted.experts == 0;
    let lacks_copies = |status: &StatusDocument| status.coverage < 1.0 || status.replicas_min < wanted.replicas;
    if is_dense && statuses.iter().any(lacks_copies) {
        return Verdict::Waiting(format!(
            "{} of {} copies of the model are ready",
            first.replicas_min, wanted.replicas
        ));
    }
    if first.placement.len() < wanted.experts || statuses.iter().any(|status| status.coverage < 1.0) {
        return Verdict::Waiting(format!("{} of {} experts are placed", first.placement.len(), wanted.experts));
    }
    let replicas = statuses.iter().flat_map(|status| status.placement.values().flatten());
    let ready_in_all_views = replicas.clone().filter(|replica| replica.ready).count();
    let listed_in_all_views = replicas.count();
    let fewest = statuses.iter().map(|status| status.replicas_min).min().unwrap_or(0);
    if ready_in_all_views < listed_in_all_views || fewest < wanted.replicas {
        // Every status lists the replicas of the whole mesh.
        let have = ready_in_all_views / statuses.len();
        let all = listed_in_all_views / statuses.len();
        return Verdict::Waiting(format!("{have} of {all} replicas are ready, each expert has at least {fewest}"));
    }
    let voters = statuses.iter().map(|status| status.nodes.iter().filter(|node| node.voter).count()).min().unwrap_or(0);
    let enough = voters_among(wanted.nodes);
    if voters < enough {
        return Verdict::Waiting(format!("{voters} of {enough} voters have been up for long enough to vote"));
    }
    if statuses.iter().any(|status| (status.applied, status.epoch) != (first.applied, first.epoch)) {
        return Verdict::Waiting("replicating the log to all members".into());
    }
    Verdict::Settled(first.applied, first.epoch)
}

fn progress(statuses: &[StatusDocument], ready: usize) -> String {
    let sum = |of: fn(&StatusDocument) -> u64| statuses.iter().map(of).sum::<u64>() as f64 / f64::from(1 << 20);
    let held = sum(|status| status.readiness.bytes_held);
    let assigned = sum(|status| status.readiness.bytes_assigned);
    let waiting = statuses.iter().find(|status| !status.readiness.ready);
    let waiting = waiting.map(|status| format!("; {}: {}", status.name, status.readiness)).unwrap_or_default();
    format!("{ready} of {} nodes ready, {held:.1} of {assigned:.1} MiB in place{waiting}", statuses.len())
}

/// The action after a round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The mesh is ready.
    Go,
    /// Poll again, and show this progress message.
    Wait(String),
    /// Fail with this persistent fault.
    GiveUp(String),
}

/// Counts consecutive rounds with the same verdict.
#[derive(Debug)]
pub(crate) struct Patience {
    wanted: Wanted,
    last: Option<Verdict>,
    rounds: u32,
}

impl Patience {
    pub fn new(wanted: Wanted) -> Self {
        Self { wanted, last: None, rounds: 0 }
    }

    /// The decision after one more round.
    pub fn round(&mut self, verdict: Verdict) -> Decision {
        let same = match (&self.last, &verdict) {
            // The message of one fault can vary, because it lists peers in any order.
            (Some(Verdict::Fault(_)), Verdict::Fault(_)) => true,
            (Some(last), now) => last == now,
            (None, _) => false,
        };
        self.rounds = if same { self.rounds + 1 } else { 1 };
        self.last = Some(verdict.clone());
        let rounds_needed = if self.wanted.replicas >= 2 { REPLICATED_STABLE_ROUNDS } else { STABLE_ROUNDS };
        match verdict {
            Verdict::Settled(..) if self.rounds >= rounds_needed => Decision::Go,
            Verdict::Settled(..) => Decision::Wait("ready; waiting for the placement to be stable".into()),
            Verdict::Waiting(how_far) => Decision::Wait(how_far),
            Verdict::Fault(fault) if self.rounds >= FAULT_ROUNDS => Decision::GiveUp(fault),
            Verdict::Fault(fault) => Decision::Wait(fault),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use coel_node::monitor::status::StatusDocument;
    use serde_json::{Value, json};

    use super::*;

    /// The status of a ready node in a settled mesh of three, with `changes` merged in.
    pub(crate) fn status(name: &str, changes: &Value) -> StatusDocument {
        let node = |id: u64| {
            json!({"node_id": id, "name": format!("node-{id}"), "peer_id": "p", "liveness": "up", "leaving": false,
                   "voter": true, "rtt_ms": null, "memory_headroom": null, "compute_headroom": null,
                   "memory_budget_bytes": null, "experts": 2, "experts_ready": 2, "expert_bytes": 4, "trunk": "exact",
                   "precisions": {"q4": 0, "q8": 0, "exact": 2}})
        };
        let replicas = |a: u64, b: u64| {
            let on = |node: u64| json!({"node": node, "precision": "exact", "serves": "exact", "ready": true});
            json!([on(a), on(b)])
        };
        let mut status = json!({
            "mesh": "m", "node_id": 1, "name": name, "peer_id": "p", "api": "http://127.0.0.1:1", "device": "cpu",
            "leader": 1, "term": 1, "applied": 40, "state_hash": "h", "epoch": 7, "precisions": "auto", "models": [], "model": null,
            "coverage": 1.0, "replicas_min": 2, "planner": null,
            "readiness": {"ready": true, "waiting_for": null, "problem": null, "coverage": 1.0, "bytes_assigned": 10, "bytes_held": 10},
            "nodes": [node(1), node(2), node(3)],
            "own": {"experts": 2, "precisions": {"q4": 0, "q8": 0, "exact": 2}, "bytes_fetched": 10, "memory_bytes": 5, "rss_before_bytes": 1, "data_before_bytes": 1, "memory_budget_bytes": 6,
                    "rows_local": 0, "rows_remote": 0, "rows_served": 0},
            "placement": {"a": replicas(1, 2), "b": replicas(2, 3), "c": replicas(3, 1)},
        });
        merge(&mut status, changes);
        serde_json::from_value(status).unwrap()
    }

    fn merge(onto: &mut Value, changes: &Value) {
        match (onto, changes) {
            (Value::Object(onto), Value::Object(changes)) => {
                for (key, value) in changes {
                    merge(onto.entry(key).or_insert(Value::Null), value);
                }
            }
            (onto, changes) => *onto = changes.clone(),
        }
    }

    const WANTED: Wanted = Wanted { nodes: 3, experts: 3, replicas: 2 };

    fn check(changes: &Value) -> Verdict {
        let statuses = [status("node-1", &json!({})), status("node-2", &json!({})), status("node-3", changes)];
        judge(&statuses, WANTED)
    }

    #[test]
    fn a_ready_mesh_is_settled() {
        assert_eq!(check(&json!({})), Verdict::Settled(40, 7));
    }

    #[test]
    fn waiting_verdict_names_the_unmet_condition() {
        let mut lone_voter = serde_json::to_value(&status("node-3", &json!({})).nodes).unwrap();
        (1..3).for_each(|node| lone_voter[node]["voter"] = false.into());
        let stage = json!({"node": 1, "name": "node-1", "device": 0, "device_name": null, "layers": [0, 6],
                           "trunk": "exact", "trunk_wanted": "exact", "state": "running", "kv_tokens": 64});
        for (changes, named) in [
            (json!({"deployment": {"split": "experts", "stages": [stage]}}), "interim layout"),
            (json!({"nodes": []}), "0 of 3 nodes"),
            (json!({"readiness": {"ready": false, "waiting_for": "weights"}}), "node-3: weights"),
            (json!({"coverage": 0.9}), "experts are placed"),
            (json!({"replicas_min": 1}), "at least 1"),
            (
                json!({"placement": {"a": [{"node": 1, "precision": "exact", "serves": null, "ready": false}]}}),
                "replicas are ready",
            ),
            (json!({"nodes": lone_voter}), "1 of 3 voters"),
            (json!({"applied": 39}), "log"),
        ] {
            let verdict = check(&changes);
            assert!(matches!(&verdict, Verdict::Waiting(what) if what.contains(named)), "{changes}: {verdict:?}");
        }
        assert!(matches!(judge(&[status("node-1", &json!({}))], WANTED), Verdict::Waiting(_)));
    }

    #[test]
    fn gives_up_only_on_a_persistent_fault() {
        let fault = check(&json!({"readiness": {"problem": "layer 5 expert 23: damaged"}}));
        assert_eq!(fault, Verdict::Fault("node-3: layer 5 expert 23: damaged".into()));
        let mut patience = Patience::new(WANTED);
        for _ in 1..FAULT_ROUNDS {
            assert!(matches!(patience.round(fault.clone()), Decision::Wait(_)));
        }
        assert!(matches!(patience.round(fault.clone()), Decision::GiveUp(_)));
        patience.round(Verdict::Waiting("better".into()));
        assert!(matches!(patience.round(fault), Decision::Wait(_)));
    }

    #[test]
    fn memory_shortfall_is_ignored_until_all_nodes_join() {
        let shortfall = json!({"planner": "17 bytes are missing"});
        assert!(matches!(check(&shortfall), Verdict::Fault(_)));
        assert!(matches!(judge(&[status("node-1", &shortfall)], WANTED), Verdict::Waiting(_)));
    }

    #[test]
    fn tight_budgets_need_more_stable_rounds() {
        let mut patience = Patience::new(Wanted { replicas: 1, ..WANTED });
        for _ in 1..STABLE_ROUNDS {
            assert!(matches!(patience.round(Verdict::Settled(40, 7)), Decision::Wait(_)));
        }
        assert!(matches!(patience.round(Verdict::Settled(41, 8)), Decision::Wait(_)));
    }
}
