//! Measures Raft latencies: commits, failover, the return of a suspended node, and startup without a leader.
//!
//! Each figure is user-visible: the time until a command returns or a node serves. Every trial starts with all nodes
//! reporting a healthy mesh.

use std::io::Write;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::cluster::mesh::Mesh;
use crate::cluster::node::Start;
use crate::cluster::settle::Wanted;
use crate::main_job::job::{Job, Source, settle};
use crate::progress::Progress;
use coel_node::control::ControlRequest;

/// Timed commands per node.
const COMMITS: usize = 200;
/// Duration of a node's suspension, well beyond an election.
const SUSPENSION: Duration = Duration::from_secs(60);
/// How long commands are sent after the suspended node resumes.
const AFTER_RESUME: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(5);

/// Times `COMMITS` commits on the leader and on a follower, repeats the remaining trials `runs` times, and prints the
/// results. The mesh has three nodes that each fit the whole model.
///
/// # Errors
/// If the mesh does not assemble or does not recover.
pub async fn measure(job: &Job, mesh: &mut Mesh, runs: usize) -> Result<()> {
    let mut progress = Progress::new();
    let budget = job.assemble(Source::Copy, mesh, &mut progress).await?;
    let wanted = job.wanted(&budget);
    let mut trials = Trials { mesh, wanted, progress };
    let leader = trials.leader().await?;
    for (who, index) in [("the leader", leader), ("a follower", (leader + 1) % 3)] {
        let mut times = Vec::new();
        for _ in 0..COMMITS {
            times.push(timed_commit(trials.mesh, index).await?);
        }
        print(&format!("a commit through {who}"), times)?;
    }
    let mut times = Vec::new();
    for _ in 0..runs {
        times.push(trials.failover().await?);
    }
    print("leader killed, until another has committed", times)?;
    let mut times = Vec::new();
    for _ in 0..runs {
        times.push(trials.start_alone().await?);
    }
    print("start without a leader, until it serves", times)?;
    for suspends_leader in [false, true] {
        let mut times = Vec::new();
        for _ in 0..runs {
            times.push(trials.longest_commit_after_resume(suspends_leader).await?);
        }
        let who = if suspends_leader { "the former leader" } else { "a follower" };
        print(&format!("longest commit while {who} returns after {} s", SUSPENSION.as_secs()), times)?;
    }
    Ok(())
}

fn print(what: &str, mut times: Vec<Duration>) -> Result<()> {
    times.sort();
    let ms = |time: Duration| time.as_secs_f64() * 1000.0;
    let first = times[0];
    let median = times[times.len() / 2];
    let last = times[times.len() - 1];
    writeln!(
        std::io::stdout(),
        "{what}: median {:.1} ms of {} ({:.1} to {:.1})",
        ms(median),
        times.len(),
        ms(first),
        ms(last)
    )?;
    Ok(())
}

/// Commits a command through a node, and returns the latency.
async fn timed_commit(mesh: &Mesh, index: usize) -> Result<Duration> {
    let begun = Instant::now();
    let _: String = mesh.nodes()[index].ask(ControlRequest::Invite { uses: 1, ttl_s: 60 }).await?;
    Ok(begun.elapsed())
}

struct Trials<'a> {
    mesh: &'a mut Mesh,
    wanted: Wanted,
    progress: Progress,
}

impl Trials<'_> {
    /// The index of the leader, once the mesh has settled.
    async fn leader(&mut self) -> Result<usize> {
        // Leadership may change between two status queries.
        loop {
            let statuses = settle(self.mesh, self.wanted, &mut self.progress).await?;
            if let Some(leader) = statuses.iter().position(|status| status.leader == Some(status.node_id)) {
                return Ok(leader);
            }
        }
    }

    async fn failover(&mut self) -> Result<Duration> {
        let leader = self.leader().await?;
        self.mesh.node(leader).kill();
        let taken = timed_commit(self.mesh, (leader + 1) % 3).await?;
        self.mesh.node(leader).start(&Start::Again).await?;
        Ok(taken)
    }

    async fn start_alone(&mut self) -> Result<Duration> {
        // Wait for the mesh to settle.
        self.leader().await?;
        (0..3).for_each(|index| self.mesh.node(index).kill());
        let begun = Instant::now();
        self.mesh.node(0).spawn(&Start::Again)?;
        while !self.mesh.nodes()[0].status().await.is_ok_and(|status| status.readiness.ready) {
            self.mesh.node(0).check_alive()?;
            tokio::time::sleep(POLL).await;
        }
        let taken = begun.elapsed();
        for index in [1, 2] {
            self.mesh.node(index).start(&Start::Again).await?;
        }
        Ok(taken)
    }

    /// Suspends the leader or a follower, and returns the slowest commit through another node just after it resumes.
    async fn longest_commit_after_resume(&mut self, suspends_leader: bool) -> Result<Duration> {
        let leader = self.leader().await?;
        let (suspended, writer) = if suspends_leader { (leader, (leader + 1) % 3) } else { ((leader + 1) % 3, leader) };
        self.mesh.node(suspended).suspend();
        tokio::time::sleep(SUSPENSION).await;
        timed_commit(self.mesh, writer).await?;
        self.mesh.node(suspended).resume();
        let back = Instant::now();
        let mut longest = Duration::ZERO;
        while back.elapsed() < AFTER_RESUME {
            longest = longest.max(timed_commit(self.mesh, writer).await?);
        }
        if longest.is_zero() {
            bail!("nothing was committed");
        }
        Ok(longest)
    }
}
