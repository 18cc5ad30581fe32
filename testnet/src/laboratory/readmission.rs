//! Delays a log truncation until the mesh has recovered from a restored disk.
//!
//! Three voters cannot commit while two of their logs are invalid, and a readmission takes longer on a loaded machine.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use coel_node::mesh::consensus::OWN_LOG;
use coel_node::monitor::status::StatusDocument;
use coel_store::voters_among;

use super::scenario::Action;
use crate::cluster::mesh::Mesh;

/// A readmission that takes longer fails the run.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(100);

/// The node that the last of `actions` waits for. There is none after any other fault, which may prevent a readmission.
pub(super) fn awaited<'a>(actions: &[&'a Action]) -> Option<&'a str> {
    match *actions {
        [Action::SaveDisk(_), Action::PutBackDisk(restored), Action::Start(started), Action::TruncateLog(next)]
            if started == restored && next != restored =>
        {
            Some(restored.as_str())
        }
        _ => None,
    }
}

/// Waits until node `index` has a valid log and the mesh has all its voters. The members are the first `members` nodes.
pub(super) async fn wait(mesh: &mut Mesh, members: usize, index: usize) -> Result<()> {
    let begun = Instant::now();
    let mut target = None;
    loop {
        mesh.node(index).check_alive()?;
        let why = match mesh.statuses().await.into_iter().take(members).collect::<Result<Vec<_>>>() {
            Ok(statuses) => {
                // The target is fixed, because under constant writes a follower may always lag.
                let latest = statuses.iter().map(|status| status.applied).max().unwrap_or(0);
                missing(&statuses[index], &statuses, *target.get_or_insert(latest))
            }
            Err(error) => Some(format!("{error:#}")),
        };
        let Some(why) = why else { return Ok(()) };
        let node = &mesh.nodes()[index];
        let seconds = TIMEOUT.as_secs();
        ensure!(
            begun.elapsed() < TIMEOUT,
            "{} is not readmitted after {seconds} s: {why}\n{}",
            node.name(),
            node.tail()
        );
        tokio::time::sleep(POLL).await;
    }
}

/// The first unmet condition. A node accepts entries only after its rollback check, so one that reaches `target`
/// without a warning either was readmitted or does not need to be.
fn missing(restored: &StatusDocument, all: &[StatusDocument], target: u64) -> Option<String> {
    if let Some(warning) = restored.warnings.iter().find(|warning| warning.starts_with(OWN_LOG)) {
        return Some(warning.clone());
    }
    if restored.applied < target {
        return Some(format!("it is at entry {} of {target}", restored.applied));
    }
    all.iter().find_map(|status| {
        if !status.nodes.iter().any(|node| node.node_id == restored.node_id) {
            return Some(format!("{} does not list its id", status.name));
        }
        let voters = status.nodes.iter().filter(|node| node.voter).count();
        let wanted = voters_among(status.nodes.len());
        (voters < wanted).then(|| format!("{} counts {voters} of {wanted} voters", status.name))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::settle::tests::status;

    #[test]
    fn a_truncation_waits_only_for_another_node_that_can_be_readmitted() {
        let (save, restore) = (Action::SaveDisk("a".into()), Action::PutBackDisk("a".into()));
        let (start, truncate) = (Action::Start("a".into()), Action::TruncateLog("b".into()));
        assert_eq!(awaited(&[&save, &restore, &start, &truncate]), Some("a"));
        assert_eq!(awaited(&[&save, &restore, &truncate]), None);
        assert_eq!(awaited(&[&save, &restore, &start, &Action::TruncateLog("a".into())]), None);
        assert_eq!(awaited(&[&Action::Kill("c".into()), &save, &restore, &start, &truncate]), None);
    }

    #[test]
    fn every_step_of_a_readmission_is_awaited() {
        let (restored, mut peers) = (status("node-1", &json!({})), [status("node-2", &json!({}))]);
        assert_eq!(missing(&restored, &peers, 40), None);
        for (changes, expected) in [
            (json!({"applied": 39}), "entry 39 of 40"),
            (json!({"warnings": [format!("{OWN_LOG} was rolled back")]}), "rolled back"),
            (json!({"node_id": 4}), "does not list its id"),
        ] {
            let why = missing(&status("node-1", &changes), &peers, 40).unwrap();
            assert!(why.contains(expected), "{why}");
        }
        peers[0].nodes[0].voter = false;
        assert_eq!(missing(&restored, &peers, 40).unwrap(), "node-2 counts 2 of 3 voters");
    }
}
