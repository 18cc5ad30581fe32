//! Injects faults and operator actions into a world's machines and network.

use std::collections::BTreeSet;
use std::time::Duration;

use coel_gossip::membership::liveness::Liveness;
use coel_node::util::ids::peer_key;
use coel_store::{Command, NodeId, Outcome, Precision, Standing, majority, simulation};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::{Image, WRITE_DEADLINE, World};
use crate::checker::{Disturbance, trace};
use crate::network::Machine;
use crate::node::{self, Ended, INVITE_TTL_MS, Node, Origin};

/// A member that has been up for less than this is not made a voter.
const STEADY: Duration = Duration::from_secs(2);
/// The largest offset of a clock jump.
const WRONG_MS_MAX: i64 = 2 * INVITE_TTL_MS as i64;

impl World {
    /// `coel leave` on a machine.
    pub fn leave(&self, machine: usize) {
        if let Some(node) = &self.hosts[machine].node {
            let left =
                node::leave(self.simulation.clone(), node.clone(), self.ended.clone(), self.faults.leaves_at_once);
            self.simulation.spawn_in(node.port.process, left);
        }
    }

    /// Runs `coel forget` on `machine` to remove `other`, if `machine` considers it down.
    pub fn forget(&self, machine: usize, other: usize) {
        let (Some(node), Some(log)) = (&self.hosts[machine].node, self.log_of(machine)) else { return };
        let peer = self.hosts[other].identity.peer_id();
        let is_down = node.liveness.lock().unwrap().get(&peer) == Some(&Liveness::Down);
        let known = log.state().borrow().node_of(&peer_key(peer));
        let Some(forgotten) = known.filter(|_| is_down) else { return };
        let checker = self.checker.clone();
        self.simulation.spawn_in(node.port.process, async move {
            let forget = log.propose(Command::Forget { node: forgotten }, WRITE_DEADLINE).await;
            if matches!(forget, Ok(Outcome::Done | Outcome::Epoch(_))) {
                checker.happened(Disturbance::Forgotten);
            }
        });
    }

    /// Sets a machine's clock to a random offset.
    pub fn jump_clock(&mut self, machine: usize) {
        self.checker.happened(Disturbance::ClockJumped);
        self.hosts[machine].clock.set(self.rng.random_range(-WRONG_MS_MAX..=WRONG_MS_MAX));
    }

    /// A member proposes a false `Ready` report for another member.
    pub fn forge_ready(&mut self, machine: usize) {
        let (Some(node), Some(log)) = (&self.hosts[machine].node, self.log_of(machine)) else { return };
        let state = log.state().borrow().clone();
        let Some(placement) = &state.default_record().placement else { return };
        let victim = state.members.keys().copied().find(|&member| member != log.node_id());
        let Some(victim) = victim else { return };
        let experts = placement.of(victim).map(|(expert, _)| (expert, Precision::Q4)).collect();
        let command = Command::Ready { node: victim, epoch: placement.epoch, experts, trunk: true };
        self.simulation.spawn_in(node.port.process, async move {
            let _ = log.propose(command, WRITE_DEADLINE).await;
        });
        self.checker.happened(Disturbance::ReadyForged);
    }

    /// `coel stop`. The process exits as soon as it has handed over its vote.
    pub fn shut_down(&self, machine: usize) {
        let Some(node) = &self.hosts[machine].node else { return };
        self.checker.happened(Disturbance::ShutDown);
        trace(&format!("{:?} shut down {machine}", self.simulation.elapsed()));
        let (process, log) = (node.port.process, node.log().filter(|_| !self.faults.keeps_its_vote));
        let (network, ended) = (self.network.clone(), self.ended.clone());
        self.simulation.spawn_in(process, async move {
            if let Some(log) = log {
                log.hand_over().await;
            }
            ended.lock().unwrap().push((Machine(machine), process, Ended::Stopped));
            network.detach(process);
            network.simulation.kill(process);
        });
    }

    /// `kill -9`: all pending writes reach the disk.
    pub fn kill(&mut self, machine: usize) {
        self.note(machine, Disturbance::Killed);
        self.end(machine, usize::MAX);
    }

    /// A power cut: a random prefix of the pending writes reaches the disk.
    pub fn cut_power(&mut self, machine: usize) {
        self.note(machine, Disturbance::PowerCut);
        let kept = self.rng.random_range(0..=self.hosts[machine].disk.pending());
        self.end(machine, kept);
    }

    /// Counts a disturbance, if the machine has a process.
    fn note(&self, machine: usize, what: Disturbance) {
        if self.hosts[machine].node.is_some() {
            self.checker.happened(what);
        }
    }

    /// Destroys a machine permanently, if it has not run long enough to become a voter.
    pub fn destroy_newcomer(&mut self, machine: usize) {
        let host = &self.hosts[machine];
        let is_new = matches!(host.origin, Some(Origin::Join { .. })) && !host.old;
        if is_new && host.node.is_some() && self.simulation.elapsed() - host.started < STEADY {
            self.checker.happened(Disturbance::DeadNewcomer);
            self.destroy(machine);
        }
    }

    /// Destroys a voter permanently, if the others have a majority without it.
    pub fn destroy_voter(&mut self, machine: usize) {
        let Some(node) = self.node_id(machine) else { return };
        let logs: Vec<_> = self.running().into_iter().filter_map(|other| self.log_of(other)).collect();
        let may_vote = logs.iter().filter(|log| log.standing().borrow().may_vote());
        let there: BTreeSet<NodeId> = may_vote.map(|log| log.node_id()).collect();
        // During joint consensus the old voter set needs a majority too, and a set of two cannot spare either voter.
        let views: Vec<BTreeSet<NodeId>> = logs.iter().flat_map(|log| log.electorates()).collect();
        let left = |voters: &BTreeSet<NodeId>| voters.intersection(&there).filter(|voter| **voter != node).count();
        let goes_on = |voters: &BTreeSet<NodeId>| left(voters) >= majority(voters.len());
        if views.iter().any(|voters| voters.contains(&node)) && views.iter().all(goes_on) {
            self.checker.happened(Disturbance::VoterLost);
            self.destroy(machine);
        }
    }

    /// SIGSTOP.
    pub fn pause(&self, machine: usize) {
        if let Some(node) = &self.hosts[machine].node {
            self.checker.happened(Disturbance::Paused);
            self.simulation.pause(node.port.process);
        }
    }

    /// Suspends a machine, stopping its clock.
    pub fn suspend(&self, machine: usize) {
        if let Some(node) = &self.hosts[machine].node {
            self.checker.happened(Disturbance::Suspended);
            self.simulation.suspend(node.port.process);
        }
    }

    /// Fills a member's disk, or frees it again. No process starts on a full disk.
    pub fn fill(&mut self, machine: usize, full: bool) {
        if self.log_of(machine).is_some() || !full {
            if full {
                self.checker.happened(Disturbance::DiskFull);
            }
            trace(&format!("{:?} {machine} full: {full}", self.simulation.elapsed()));
            self.hosts[machine].full = full;
            self.hosts[machine].disk.fill(full);
        }
    }

    /// Takes a backup of a machine's disk.
    pub fn back_up(&mut self, machine: usize) {
        let voters = self.votes(machine);
        let host = &mut self.hosts[machine];
        let folder = host.folder.lock().unwrap().clone();
        if folder.belongs {
            host.images.push(Image { disk: host.disk.image(), folder, voters });
        }
    }

    /// Restores a backup of a machine's disk and starts it. Does nothing unless there are at least three voters, both
    /// in the backup and now, and all are up. The other voters know the machine's log progress, so it detects the
    /// rollback.
    pub async fn roll_back(&mut self, machine: usize) {
        self.network.heal_all();
        self.simulation.resume_all();
        if self.others_vote(machine) {
            self.checker.allow_rollbacks();
            if self.restore_backup(machine, |image| image.voters >= 3) {
                self.checker.happened(Disturbance::DiskRestored);
                for _ in 0..50 {
                    self.sleep(100).await;
                    if self.log_of(machine).is_some_and(|log| *log.standing().borrow() != Standing::Unconfirmed) {
                        break;
                    }
                }
            }
        }
    }

    /// Like [`Self::roll_back`], without the precondition. If no member can detect the rollback, the mesh forks and an
    /// operator must choose a branch.
    pub fn roll_back_undetected(&mut self, machine: usize) {
        self.mesh.iter().for_each(|mesh| self.checker.may_fork(*mesh));
        if self.restore_backup(machine, |_| true) {
            self.checker.happened(Disturbance::DiskRestoredUndetected);
        }
    }

    /// Restores the disks of `machines` while `witness` is off. The witness knows their earlier progress, and starts
    /// shortly after them.
    pub async fn roll_back_before(&mut self, machines: &[usize], witness: usize) {
        self.checker.allow_rollbacks();
        self.end(witness, usize::MAX);
        for machine in machines {
            self.restore_backup(*machine, |image| image.voters >= 3);
        }
        let later = self.rng.random_range(0..4000);
        self.sleep(later).await;
        self.start(witness);
    }

    fn restore_backup(&mut self, machine: usize, counts: impl Fn(&Image) -> bool) -> bool {
        let images = std::mem::take(&mut self.hosts[machine].images);
        let images: Vec<Image> = images.into_iter().filter(counts).collect();
        let Some(image) = images.choose(&mut self.rng) else { return false };
        self.end(machine, usize::MAX);
        trace(&format!("{:?} roll back {machine}", self.simulation.elapsed()));
        let host = &self.hosts[machine];
        host.disk.restore(&image.disk);
        host.folder.lock().unwrap().clone_from(&image.folder);
        self.start(machine);
        true
    }

    /// Whether a machine knows at least three voters, and every machine is up, may vote and is connected to it.
    fn others_vote(&self, machine: usize) -> bool {
        let may_vote = |of: usize| self.log_of(of).is_some_and(|log| log.standing().borrow().may_vote());
        let linked = |other: usize| other == machine || (self.hears(machine, other) && self.hears(other, machine));
        let mut there = (0..self.hosts.len()).filter(|other| !self.hosts[*other].gone);
        let votes = self.log_of(machine).map(|log| log.voters().borrow().clone()).unwrap_or_default();
        // Require all voters to be running: entries held only by a lost voter and this machine could not be recovered.
        let all_left =
            votes.iter().all(|voter| self.running().into_iter().any(|other| self.node_id(other) == Some(*voter)));
        votes.len() >= 3 && all_left && there.all(|other| may_vote(other) && linked(other))
    }

    /// Whether a machine and some other member consider each other up.
    fn is_heard(&self, machine: usize) -> bool {
        let mut others = self.members().into_iter().filter(|other| *other != machine);
        others.any(|other| self.hears(machine, other) && self.hears(other, machine))
    }

    /// Starts a copy of a machine's data folder on another machine, and waits until one of the two processes has
    /// stopped. They detect each other through a member that both reach, so this is skipped while a member is leaving.
    /// Without other voters, stopping the original would lose its latest writes. In that case the copy must be the one
    /// that stops, so it runs only if its clock shows a later start time.
    pub async fn start_copy(&mut self, machine: usize) {
        let is_later = self.hosts[machine].clock.now_ms() > self.hosts[machine].started_ms;
        let departs = self.nodes().any(Node::departs);
        if departs || !self.is_heard(machine) || !(is_later || self.others_vote(machine)) {
            return;
        }
        // The copy lacks the original's later writes.
        self.checker.allow_rollbacks();
        let Some(copy) = self.copy(machine).await else { return };
        self.checker.happened(Disturbance::FolderCopied);
        for _ in 0..100 {
            self.sleep(100).await;
            if !self.is_running(copy) || !self.is_running(machine) {
                break;
            }
        }
        match (self.is_running(machine), self.is_running(copy)) {
            (true, false) => self.destroy(copy),
            (false, true) => self.destroy(machine),
            _ => self.checker.violated("not exactly one of two processes with one identity survived".into()),
        }
    }

    /// Starts another machine with a copy of a running machine's data folder.
    pub async fn copy(&mut self, machine: usize) -> Option<usize> {
        self.log_of(machine)?;
        let copy = self.add(self.hosts[machine].origin.clone());
        self.hosts[copy].clock = self.hosts[machine].clock.clone();
        let (image, folder) = (self.hosts[machine].disk.image(), self.hosts[machine].folder.lock().unwrap().clone());
        self.hosts[copy].identity = self.hosts[machine].identity.clone();
        self.hosts[copy].disk.restore(&image);
        *self.hosts[copy].folder.lock().unwrap() = folder;
        trace(&format!("{:?} copy {machine} to {copy}", self.simulation.elapsed()));
        self.start(copy);
        Some(copy)
    }

    /// Destroys a machine permanently.
    pub fn destroy(&mut self, machine: usize) {
        trace(&format!("{:?} destroy {machine}", self.simulation.elapsed()));
        self.end(machine, usize::MAX);
        self.hosts[machine].gone = true;
    }

    /// Runs `coel recover` on a surviving machine, and starts it.
    pub async fn recover(&mut self, machine: usize) {
        self.fill(machine, false);
        self.end(machine, usize::MAX);
        self.checker.happened(Disturbance::Recovered);
        let host = &self.hosts[machine];
        match simulation::recover(&host.disk, peer_key(host.identity.peer_id())).await {
            Ok(Some(mesh)) => {
                let mut folder = host.folder.lock().unwrap();
                (folder.belongs, folder.readmitted) = (true, None);
                drop(folder);
                trace(&format!("{:?} recover {machine} as {mesh}", self.simulation.elapsed()));
                self.mesh = Some(mesh);
                self.start(machine);
            }
            other => self.checker.violated(format!("machine {machine} cannot recover the mesh: {other:?}")),
        }
    }

    /// A power cut in which `kept` of the pending writes reach the disk.
    pub fn cut_power_keeping(&mut self, machine: usize, kept: usize) {
        self.end(machine, kept);
    }

    /// Cuts all links between two groups of machines: in both directions, or in one.
    pub fn partition(&self, left: &[usize], right: &[usize], both: bool) {
        if !left.is_empty() && !right.is_empty() {
            self.checker.happened(if both { Disturbance::Partitioned } else { Disturbance::PartitionedOneWay });
        }
        for (&a, b) in left.iter().flat_map(|a| right.iter().map(move |b| (a, *b))) {
            self.network.cut(Machine(a), Machine(b));
            if both {
                self.network.cut(Machine(b), Machine(a));
            }
        }
    }

    /// Ends all faults: restores links, frees disks, resumes paused processes and starts dead ones.
    pub fn heal(&mut self) {
        self.network.heal_all();
        self.simulation.resume_all();
        for machine in 0..self.hosts.len() {
            self.fill(machine, false);
            self.start(machine);
        }
    }

    /// Drops `permille` of every thousand messages from now on.
    pub fn lose_messages(&self, permille: u64) {
        self.checker.happened(Disturbance::MessagesLost);
        self.network.set_loss(permille);
    }
}
