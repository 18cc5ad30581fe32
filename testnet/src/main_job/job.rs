//! The main job: creates a mesh, loads a model and sends one request.
//!
//! A step begins only after the nodes report that the previous one is complete. A step that stalls fails with the
//! nodes' status and log tails. The job uses only the interfaces that a user has.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, bail};
use coel_cloud::Location;
use coel_model::nn::wire_costs::WireSetting;
use coel_node::cli::console::note;
use coel_node::control::models::await_model;
use coel_node::import::Until;
use coel_node::monitor::status::StatusDocument;
use coel_os::process::data_bytes;
use coel_placement::size::Size;
use coel_store::{Bounds, Precision, Split, free_disk_bytes, voters_among};

use crate::ask::scored::{self, ScoredAnswer};
use crate::ask::{self, Answer};
use crate::checkpoint::budget::Budget;
use crate::checkpoint::remote::hub_variables;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::{NodeSpec, Start};
use crate::cluster::requests;
use crate::cluster::settle::Wanted;
use crate::cluster::stages::{self, Goal};
pub(crate) use crate::cluster::steps::settle;
use crate::cluster::steps::{POLL, STEP_LIMIT, import, register};
use crate::faults::fault::{self, Fault};
use crate::main_job::assigned::{self, Assigned};
use crate::main_job::checks::{self, Expected};
use crate::main_job::rejected;
use crate::main_job::report::{OutsideFacts, Report};
use crate::progress::{Progress, wrapped};

/// Maximum status polls until all nodes have applied the same log index. An entry may still be replicating when the
/// reply ends.
const REPLICATION_POLLS_MAX: u32 = 120;

/// Parameters of the main job.
#[derive(Debug, Clone)]
pub struct Job {
    /// Number of nodes.
    pub nodes: usize,
    /// Percentage of the expert bytes that each node's budget holds.
    pub percent: u64,
    /// Allowed precisions of the experts and the trunk.
    pub precision: Bounds,
    /// Wire precision of activations.
    pub quality: WireSetting,
    /// Checkpoint folder.
    pub model: PathBuf,
    /// The name under which the model is registered.
    pub model_name: String,
    /// The prompt, which is sent to the last node.
    pub question: String,
    /// The fault to inject after the import.
    pub fault: Option<Fault>,
}

/// The source of the model's weights.
#[derive(Debug, Clone, Copy)]
pub enum Source<'a> {
    /// The first node imports a private copy of the folder, which may be damaged.
    Copy,
    /// The first node imports the folder in place.
    Folder,
    /// All nodes pull it together. The job's folder has only the headers.
    Pull(&'a Location),
}

impl Job {
    /// The configuration of node `number`.
    fn spec(&self, budget: &Budget, number: usize) -> NodeSpec {
        let bounds = self.precision.to_string();
        let quality = self.quality.to_string();
        NodeSpec {
            name: format!("node-{number}"),
            memory_bytes: budget.bytes(self.percent),
            kv_tokens: budget.kv_tokens,
            flags: ["--precision", &bounds, "--trunk", &bounds, "--quality", &quality].map(Into::into).into(),
            ..NodeSpec::default()
        }
    }

    /// The target state of the mesh.
    pub fn wanted(&self, budget: &Budget) -> Wanted {
        Wanted {
            nodes: self.nodes,
            experts: budget.experts,
            // If not even one replica fits, waiting for it surfaces the planner's error.
            replicas: budget.replicas_wanted(self.nodes, self.percent).max(1),
        }
    }

    /// The target state if the planner chooses the split.
    pub(crate) fn auto_goal(&self, budget: &Budget) -> Goal {
        // If the budgets barely hold one copy, rounding decides whether it is exact. So expect exact weights only
        // if a copy also fits in nine tenths of the budgets.
        let fits = self.percent >= 100 || budget.replicas_wanted(self.nodes, self.percent * 9 / 10) > 0;
        Goal {
            is_exact: fits && self.precision.highest() == Precision::Exact,
            replicas: self.wanted(budget).replicas,
            voters: voters_among(self.nodes),
            ..if self.nodes == 1 { Goal::SERVING.at_once() } else { Goal::SERVING }
        }
    }

    /// Whether the run needs the model's slices or calibration. It needs neither if weights and activations are exact.
    pub(crate) fn uses_calibration(&self, budget: &Budget) -> bool {
        !self.auto_goal(budget).is_exact || self.quality.budget().is_some()
    }

    /// Starts the nodes, imports the model and waits until the mesh is ready.
    ///
    /// # Errors
    /// A step fails. The error includes the nodes' diagnostics.
    pub async fn assemble(&self, source: Source<'_>, mesh: &mut Mesh, progress: &mut Progress) -> Result<Budget> {
        let budget = mesh.budget(&self.model)?;
        let copies_checkpoint = !matches!(source, Source::Folder);
        let needed = budget.disk_bytes(self.nodes, self.percent, copies_checkpoint);
        if let Some(free) = free_disk_bytes(mesh.folder()).ok().filter(|free| *free < needed) {
            let needed = Size(needed);
            let free = Size(free);
            let folder = mesh.folder().display();
            note(wrapped(&format!(
                "warning: the nodes may need {needed} in {folder}, and {free} are free; TMPDIR moves it"
            )));
        }
        self.steps(source, mesh, progress, &budget).await.inspect_err(|_| progress.clear())?;
        Ok(budget)
    }

    async fn steps(&self, source: Source<'_>, mesh: &mut Mesh, progress: &mut Progress, budget: &Budget) -> Result<()> {
        let percent = self.percent;
        let split = mesh.launcher().split();
        let is_dense = budget.experts == 0;
        let must_split = split == Split::Layers && self.nodes > 1;
        let (memory_bytes, share) = match (is_dense, must_split) {
            (true, true) => (budget.fixed_bytes * percent / 100, format!("{percent} % of the model")),
            (true, false) => (budget.fixed_bytes, "the whole model".into()),
            (false, _) => (budget.bytes(percent), format!("{percent} % of the experts")),
        };
        let spec = |number| NodeSpec { env: hub_variables(), memory_bytes, ..self.spec(budget, number) };
        progress.step("starting node-1, which creates the mesh");
        mesh.create(spec(1)).await?;
        progress.done(&format!("node-1 is up, with memory for {share}"));
        // A fault needs a complete import, and damages it before anyone joins.
        if matches!(source, Source::Copy) {
            self.import(mesh, progress).await?;
        }
        if let Some(fault) = self.fault {
            self.damage(mesh, progress, fault).await?;
        }
        if self.nodes > 1 {
            progress.step(format!("{} more nodes join by its invite", self.nodes - 1));
            mesh.admit((2..=self.nodes).map(spec).collect()).await?;
            progress.done(&format!("{} nodes are up", self.nodes));
        }
        let until = if self.uses_calibration(budget) { Until::Complete } else { Until::Exact };
        self.register(source, until, mesh, progress).await?;
        // The node pauses background slicing and calibration while a command waits, unless the load has stalled.
        let _waiter = await_model(&mesh.nodes()[0].data(), &self.model_name).await;
        if split != Split::Experts {
            progress.step("placing the model and fetching it");
            let goal = if must_split { Goal::STAGED } else { self.auto_goal(budget) };
            let layouts = stages::wait_for(mesh, goal).await?;
            progress.done(&format!("the last node's route is {}", layouts[self.nodes - 1].route));
            return Ok(());
        }
        progress.step(if is_dense { "fetching the model" } else { "placing the experts and fetching them" });
        let statuses = settle(mesh, self.wanted(budget), progress).await?;
        let first = &statuses[0];
        let replicas_min = statuses.iter().map(|s| s.replicas_min).min().unwrap_or(0);
        let leader = first.nodes.iter().find(|node| Some(node.node_id) == first.leader);
        let leader = leader.map_or("nobody", |node| node.name.as_str());
        progress.done(&format!(
            "{} is on {replicas_min} node(s) by epoch {} of the placement; {leader} leads",
            if is_dense { "the model" } else { "every expert" },
            first.epoch
        ));
        Ok(())
    }

    async fn import(&self, mesh: &mut Mesh, progress: &mut Progress) -> Result<()> {
        let copy = mesh.nodes()[0].folder().join("model");
        fault::copy(&self.model, &copy, self.fault)?;
        import(mesh, copy, &self.model_name, progress).await
    }

    /// Imports or pulls the model once the first node sees every member as up. A member that is not up takes no part in
    /// a pull, and without its memory the planner would have to quantize the model.
    async fn register(&self, source: Source<'_>, until: Until, mesh: &mut Mesh, progress: &mut Progress) -> Result<()> {
        let name = Some(self.model_name.as_str());
        let (step, request) = match source {
            // The copy was imported before the other nodes joined.
            Source::Copy => return Ok(()),
            Source::Folder => (
                format!("importing {} into node-1", self.model_name),
                requests::import(std::path::absolute(&self.model)?, name, until),
            ),
            Source::Pull(location) => {
                (format!("pulling {}", self.model_name), requests::command_pull(location.clone(), name, until))
            }
        };
        progress.step(step);
        let deadline = Instant::now() + STEP_LIMIT;
        loop {
            // A node lists itself as "self", not as "up".
            let peers_up = mesh.nodes()[0].status().await?.nodes.iter().filter(|node| node.liveness == "up").count();
            if peers_up + 1 >= self.nodes {
                break;
            }
            if Instant::now() > deadline {
                bail!(
                    "the nodes did not find each other within {} s\n{}",
                    STEP_LIMIT.as_secs(),
                    mesh.last_words().await
                );
            }
            tokio::time::sleep(POLL).await;
        }
        register(mesh, request, progress).await
    }

    /// Corrupts the importer's copy. The node is stopped meanwhile, because it has the files mapped.
    async fn damage(&self, mesh: &mut Mesh, progress: &mut Progress, fault: Fault) -> Result<()> {
        let first = mesh.node(0);
        let dir = first.folder().join("model");
        let victim = fault::victim(&dir)?;
        progress.step(format!("damaging {victim} in node-1's copy of the model"));
        first.stop().await;
        fault::strike(fault, &dir, victim)?;
        first.start(&Start::Again).await?;
        progress.done(&match fault {
            Fault::FlipBit => format!("one bit of {victim} is flipped in node-1's copy"),
            Fault::MissingExpert => format!("{victim} is gone from node-1's copy"),
        });
        Ok(())
    }

    /// Sends the prompt to the last node, and builds the report.
    ///
    /// # Errors
    /// The request fails, or a node has exited.
    pub async fn ask(&self, mesh: &mut Mesh, on_text: impl FnMut(&str)) -> Result<Report> {
        let node = &mesh.nodes()[self.nodes - 1];
        let answer = ask::chat(&node.api()?, &self.model_name, &self.question, on_text).await;
        let answer = answer.with_context(|| format!("asking {}", node.name()))?;
        self.report(mesh, &answer).await
    }

    /// Sends the prompt to the last node, and asks for log-probabilities too.
    pub(crate) async fn ask_scored(&self, mesh: &Mesh, on_text: impl FnMut(&str)) -> Result<ScoredAnswer> {
        let node = &mesh.nodes()[self.nodes - 1];
        let answer = scored::chat(&node.api()?, &self.model_name, &self.question, on_text).await;
        answer.with_context(|| format!("asking {}", node.name()))
    }

    /// The report on the last node's `answer`, which must be the mesh's first.
    pub(crate) async fn report(&self, mesh: &mut Mesh, answer: &Answer) -> Result<Report> {
        let mut polls = 0;
        let statuses = loop {
            let statuses: Vec<StatusDocument> = mesh.statuses().await.into_iter().collect::<Result<_>>()?;
            polls += 1;
            let applied = statuses[0].applied;
            if polls == REPLICATION_POLLS_MAX || statuses.iter().all(|status| status.applied == applied) {
                break statuses;
            }
            tokio::time::sleep(POLL).await;
        };
        let model = statuses[0].model.as_ref().ok_or_else(|| anyhow!("no model is placed"))?;
        let assigned = Assigned::read(&mesh.nodes()[0].data(), &model.id)?;
        let mut facts = Vec::new();
        for (node, status) in mesh.nodes().iter().zip(statuses) {
            let gone = || anyhow!("{} has exited", node.name());
            let pid = node.pid().ok_or_else(gone)?;
            // Exclude the executable's own pages, whose number depends on the page cache.
            let rss_bytes = data_bytes(pid).ok_or_else(gone)?;
            let bytes_assigned = assigned.bytes(&status, status.node_id);
            let data = node.data().display().to_string();
            facts.push((status, OutsideFacts { pid, data, rss_bytes, bytes_assigned }));
        }
        let report = Report::new(&self.question, answer, self.nodes - 1, &facts);
        Ok(Report { rows_rejected: rejected::rows(mesh, &report.nodes).await?, ..report })
    }

    /// # Errors
    /// Lists every failed check.
    pub fn verify(&self, report: &Report, budget: &Budget) -> Result<()> {
        let sizes = assigned::blob_sizes(report, &self.model, false)?;
        let of_mesh = checks::import_failures(report, &self.expected(budget), sizes);
        verdict(&[of_mesh, checks::memory_failures(report, 0)].concat())
    }

    pub(crate) fn expected(&self, budget: &Budget) -> Expected {
        Expected { budget: *budget, replicas: self.wanted(budget).replicas }
    }
}

/// An error that lists the failures, if there are any.
pub(crate) fn verdict(failures: &[String]) -> Result<()> {
    if failures.is_empty() { Ok(()) } else { bail!("the run failed its checks: {}", failures.join("; ")) }
}

/// Waits until the nodes of `job` serve with the best precision and replica count that their budgets allow, in
/// whichever split the planner chooses.
///
/// # Errors
/// A node exits, a problem persists, or there is no progress for several minutes.
pub async fn wait_for_any_split(mesh: &mut Mesh, job: &Job, budget: &Budget) -> Result<()> {
    stages::wait_for(mesh, job.auto_goal(budget)).await.map(drop)
}
