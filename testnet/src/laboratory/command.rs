//! The command `coel-testnet run`.

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use coel_model::serve::setup::ExecutorKind;
use coel_store::Split;
use coel_weights::checkpoint::Checkpoint;
use coel_weights::input::target;

use super::scenario::{HOUSEHOLD, Scenario};
use super::verdict::Verdict;
use crate::cluster::flags::ExecutorArg;
use crate::cluster::mesh::Mesh;
use crate::progress::print_report;

#[derive(Debug, clap::Args)]
pub struct Run {
    /// A scenario file, or the name of a built-in scenario such as `slow-wifi` or `household`.
    #[arg(value_name = "SCENARIO.toml")]
    scenario: PathBuf,
    /// A checkpoint folder to use instead of the scenario's model.
    #[arg(long, value_name = "DIR")]
    pub(crate) model: Option<PathBuf>,
    /// How the nodes divide the model: `experts`, `layers` or `auto` [default: the scenario's `split`, or experts].
    #[arg(long, value_name = "SPLIT")]
    pub(crate) split: Option<Split>,
    /// Print one JSON document on stdout.
    #[arg(long)]
    pub(crate) json: bool,
    /// Write links.svg and answers.svg to this folder, and load.svg if the scenario has outside load. `household` writes household.svg.
    #[arg(long, value_name = "DIR")]
    pub(crate) plots: Option<PathBuf>,
    /// Keep the temporary folder with the nodes' logs and print its path.
    #[arg(long)]
    pub keep: bool,
    #[command(flatten)]
    pub(crate) executor: ExecutorArg,
}

impl Run {
    pub(crate) fn is_household(&self) -> bool {
        self.scenario.as_os_str() == HOUSEHOLD && !self.scenario.is_file()
    }

    /// Runs the scenario in an empty mesh and prints its report. Fails if an expectation is not met.
    pub async fn run(&self, mesh: &mut Mesh) -> Result<()> {
        let mut scenario = Scenario::read(&self.scenario)?;
        if let Some(model) = &self.model {
            scenario.model = Some(Checkpoint::open_headers(model).context("--model")?.dir().to_owned());
        }
        let split = self.split.or(scenario.split).unwrap_or(Split::Experts);
        ensure!(
            split == Split::Experts || scenario.expect.remote_rounds.is_none(),
            "this scenario expects remote_rounds, which needs --split experts"
        );
        mesh.set_split(split);
        let computes_nothing = scenario.nodes.iter().find(|node| node.compute.is_some() || node.run.is_some());
        if self.executor.executor != ExecutorKind::Tuned
            && let Some(node) = computes_nothing
        {
            bail!("--executor does not apply to this scenario: {} is emulated, or runs another program", node.name);
        }
        if let Some(folder) = &self.plots {
            target::create_folder(folder)?;
        }
        let (report, load) = super::run(&scenario, mesh, self.plots.as_deref()).await?;
        let verdict = Verdict { failures: &report.failures };
        let text = if self.json {
            let mut document = verdict.document(&report)?;
            if let Some(load) = &load {
                document["load"] = serde_json::to_value(&load.episodes)?;
            }
            document.to_string()
        } else {
            let load = load.map(|load| format!("{load}\n")).unwrap_or_default();
            format!("{report}\n{load}{verdict}")
        };
        print_report(&text, self.json)?;
        verdict.outcome()
    }
}
