//! Starts a scenario's machines, which either form a coel mesh or run other programs, and waits until they serve.
//!
//! Links have no rate limit during startup, so that a slow link does not prolong it. Link delays apply during startup
//! only if the planner may choose stages, because that choice depends on latency.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use coel_store::Split;
use tokio::task::JoinSet;

use super::MODEL;
use super::load::{LoadDriver, machine};
use super::scenario::{LinkTable, NodeTable, Scenario};
use super::timeline::Stage;
use super::values::Memory;
use super::workload::Endpoint;
use crate::ask::local_client;
use crate::checkpoint::budget::Budget;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::{Node, NodeSpec, Start};
use crate::cluster::settle::Wanted;
use crate::cluster::stages::{self, Goal};
use crate::cluster::steps::{import, settle};
use crate::faults::disk;
use crate::faults::power_cut::{self, Disk};
use crate::network::nat::{self, Ports};
use crate::network::{self, Host, Links, switch};
use crate::progress::Progress;

/// Startup timeout for another program, which may load a large model.
const SERVE_LIMIT: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(250);
/// Connections timed per link. Their median is the link's round-trip time.
const ROUND_TRIPS: usize = 5;

/// Starts all machines except the late ones, and returns the links once they serve.
///
/// # Errors
/// If a machine fails to start.
pub async fn start(scenario: &Scenario, mesh: &mut Mesh, progress: &mut Progress) -> Result<Links> {
    let (links, mut hosts) = network::hosts(scenario.nodes.len() as u8, scenario.seed, mesh.folder()).await?;
    let late_hosts = hosts.split_off(scenario.initial_nodes());
    let model = std::path::absolute(scenario.model.clone().unwrap_or_else(crate::bundled_model))?;
    let is_coel = scenario.nodes.iter().all(|table| table.run.is_none());
    let budget = if is_coel { Some(mesh.budget(&model)?) } else { None };
    let loses_power = scenario.nodes.iter().any(|table| scenario.loses_power(&table.name));
    let power_cut_library = if loses_power { Some(power_cut::compile(mesh.folder())?) } else { None };
    let setup = Setup { scenario, budget: budget.as_ref(), power_cut_library };
    for host in hosts {
        setup.add(mesh, host).await?;
    }
    LoadDriver::check_sizes(&scenario.load, mesh)?;
    // The planner's choice of stages depends on latency, so apply the links' delays already.
    if mesh.launcher().split() != Split::Experts {
        let stage = Stage::new(scenario, mesh, &links);
        for table in &scenario.links {
            stage.reshape(&LinkTable { rate: None, jitter: None, loss: None, ..table.clone() });
        }
    }
    match &budget {
        Some(budget) => assemble(mesh, budget, model, progress).await?,
        None => start_commands(mesh, scenario, progress).await?,
    }
    // Only now, because the steps above start and await every node of `mesh`.
    for host in late_hosts {
        setup.add(mesh, host).await?;
    }
    Ok(links)
}

/// The inputs for starting a scenario's nodes.
struct Setup<'a> {
    scenario: &'a Scenario,
    /// `None` if the nodes run other programs.
    budget: Option<&'a Budget>,
    /// `None` if no node loses power.
    power_cut_library: Option<PathBuf>,
}

impl Setup<'_> {
    /// Adds the scenario's next node to `mesh`, without starting it.
    async fn add(&self, mesh: &mut Mesh, host: Host) -> Result<()> {
        let scenario = self.scenario;
        let index = mesh.nodes().len();
        let table = &scenario.nodes[index];
        let folder = mesh.folder().to_owned();
        let mut spec = spec(table, self.budget, scenario);
        if table.shed {
            spec.flags.extend(["--shed".into(), "true".into()]);
        }
        let node = mesh.add(spec)?;
        if table.shed || scenario.load.loaded().contains(&index) {
            node.sense_load();
        }
        let mut env = Vec::new();
        if scenario.load.has_memory_load(index) {
            env.push(machine::variable(node.folder()));
        }
        if let Some(size) = table.disk {
            disk::mount(&node.data(), &format!("size={}", size.0))?;
        }
        if let Some(library) = &self.power_cut_library
            && scenario.loses_power(&table.name)
        {
            let disk = Disk::of(node.folder())?;
            disk.settle()?;
            env.extend(disk.env(library));
        }
        node.set_env(env);
        node.place(if table.behind_nat { nat::behind(host, Ports::Kept, &folder).await? } else { host });
        Ok(())
    }
}

fn spec(table: &NodeTable, budget: Option<&Budget>, scenario: &Scenario) -> NodeSpec {
    // Replaces each `{name}` with that node's address.
    let with_addresses = |line: &String| {
        let mut line = line.clone();
        for (index, node) in scenario.nodes.iter().enumerate() {
            line = line.replace(&format!("{{{}}}", node.name), &switch::address(index).to_string());
        }
        line
    };
    let emulated = table.compute.map(|speed| format!("emulated:{:.0}:{:.0}", speed.gb_s * 1e3, speed.gflop_s * 1e3));
    // A flag and its value as two arguments, or nothing without a value.
    let flag = |name: &'static str, value: Option<String>| {
        value.into_iter().flat_map(move |value| [name.into(), value.into()])
    };
    let device = flag("--device", table.device.clone().or(emulated));
    NodeSpec {
        name: table.name.clone(),
        memory_bytes: match table.memory {
            Memory::Bytes(size) => size.0,
            Memory::Experts(share) => budget.map_or(0, |budget| budget.bytes((share.0 * 100.0).round() as u64)),
        },
        kv_tokens: budget.map_or(0, |budget| budget.kv_tokens),
        flags: device.chain(flag("--quality", table.quality.clone())).collect(),
        cores: table.cores.clone(),
        program: table.run.as_ref().map(with_addresses),
        ..NodeSpec::default()
    }
}

/// Joins all nodes into a mesh that is ready for requests.
async fn assemble(mesh: &mut Mesh, budget: &Budget, model: PathBuf, progress: &mut Progress) -> Result<()> {
    let nodes = mesh.nodes().len();
    progress.step(format!("{} creates a mesh", mesh.nodes()[0].name()));
    mesh.node(0).start(&Start::New).await?;
    progress.done("the mesh is created");
    import(mesh, model, MODEL, progress).await?;
    if nodes > 1 {
        progress.step(format!("{} more nodes join", nodes - 1));
        mesh.admit_from(1).await?;
        progress.done(&format!("{nodes} nodes are up"));
    }
    if mesh.launcher().split() != Split::Experts {
        progress.step("placing and fetching the model");
        let must_split = mesh.launcher().split() == Split::Layers && nodes > 1;
        stages::wait_for(mesh, if must_split { Goal::STAGED } else { Goal::SERVING }).await?;
        progress.done("every layer is served");
        return Ok(());
    }
    progress.step("placing and fetching the experts");
    // If the budgets do not fit every expert at exact precision, the mesh quantizes some, so one replica always fits.
    let replicas = budget.replicas_within(mesh.nodes().iter().map(|node| node.spec().memory_bytes)).max(1);
    let statuses = settle(mesh, Wanted { nodes, experts: budget.experts, replicas }, progress).await?;
    progress.done(&format!("every expert is served by epoch {} of the placement", statuses[0].epoch));
    Ok(())
}

/// Starts the custom commands, and waits until the nodes that get requests serve.
async fn start_commands(mesh: &mut Mesh, scenario: &Scenario, progress: &mut Progress) -> Result<()> {
    progress.step("starting the nodes' commands");
    for index in 0..scenario.nodes.len() {
        mesh.node(index).spawn(&Start::New)?;
    }
    let begun = Instant::now();
    for (index, Endpoint { namespace, api }) in endpoints(scenario, mesh)? {
        loop {
            let url = format!("{api}/v1/models");
            let probe = async move || Ok(local_client().build()?.get(url).send().await?.status().is_success());
            let served: reqwest::Result<bool> = network::visit(namespace.clone(), probe).await?;
            if served.unwrap_or(false) {
                break;
            }
            mesh.node(index).check_alive()?;
            if begun.elapsed() > SERVE_LIMIT {
                let node = &mesh.nodes()[index];
                bail!("{} does not serve {api} within {} s\n{}", node.name(), SERVE_LIMIT.as_secs(), node.tail());
            }
            tokio::time::sleep(POLL).await;
        }
    }
    progress.done("all nodes are serving");
    Ok(())
}

/// The API endpoints of the nodes that get requests, by node index.
///
/// # Errors
/// If one of them is not running.
pub fn endpoints(scenario: &Scenario, mesh: &Mesh) -> Result<BTreeMap<usize, Endpoint>> {
    let mut endpoints = BTreeMap::new();
    for index in scenario.asked() {
        let node = &mesh.nodes()[index];
        let namespace = node.host().map(|host| host.namespace()).context("the node has no machine")?;
        let api = match &scenario.nodes[index].api {
            Some(api) => api.clone(),
            None => node.api()?,
        };
        endpoints.insert(index, Endpoint { namespace, api });
    }
    Ok(endpoints)
}

/// The connection round-trip time between every two nodes, indexed by `from * nodes.len() + to`.
///
/// # Errors
/// If a network namespace cannot be entered.
pub async fn round_trips(nodes: &[Node]) -> Result<Vec<Duration>> {
    let count = nodes.len();
    let mut visits = JoinSet::new();
    for (from, node) in nodes.iter().enumerate() {
        let namespace = node.host().map(|host| host.namespace()).context("the node has no machine")?;
        visits.spawn(async move {
            let measure = async move || {
                let mut times = Vec::new();
                for to in (0..count).filter(|to| *to != from) {
                    times.push((from * count + to, round_trip(switch::address(to)).await));
                }
                times
            };
            network::visit(namespace, measure).await
        });
    }
    let mut round_trips = vec![Duration::ZERO; count * count];
    while let Some(times) = visits.join_next().await {
        for (link, time) in times?? {
            round_trips[link] = time;
        }
    }
    Ok(round_trips)
}

/// The median of [`ROUND_TRIPS`] connections.
async fn round_trip(to: Ipv4Addr) -> Duration {
    let mut times = [Duration::ZERO; ROUND_TRIPS];
    for time in &mut times {
        *time = network::round_trip(to).await;
    }
    times.sort();
    times[ROUND_TRIPS / 2]
}
