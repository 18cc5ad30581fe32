//! `coel doctor`: diagnoses why the mesh cannot use this machine or a peer.
//!
//! It gathers facts, from the local node if one is running, and prints the findings of [`checks`]. It changes nothing.

mod checks;
mod reach;

use std::collections::BTreeMap;
use std::io::Write;

use checks::{Finding, Idle};
use clap::Args;
use coel_base::system::ProcessLimits;
use coel_base::text::single_line;
use coel_model::serve::device::select;
use coel_model::serve::device_name::Device;
use coel_model::serve::self_check::verdicts::recorded_verdicts;
use coel_os::process::raise_open_files;
use coel_placement::Proposal;
use coel_store::{NodeId, free_disk_bytes};
use coel_weights::input::target;
use futures::future::join_all;
use reach::{Endpoint, Transport, endpoints, probe};

use super::{ClientArgs, Failure, print};
use crate::config::{NodeConfig, StartArgs, Startup};
use crate::control::request::Plan;
use crate::control::{ControlError, ControlRequest, Scope};
use crate::mesh::membership::former_member::FormerMember;
use crate::mesh::weights::single_copies::SingleCopy;
use crate::monitor::status::{ModelState, StatusDocument};
use crate::util::test_variables;

/// The most addresses probed per peer. A peer announces a few, the best first.
const ENDPOINTS_MAX: usize = 6;

/// `coel doctor`.
#[derive(Debug, Args)]
pub struct Doctor {
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    node: StartArgs,
}

impl Doctor {
    /// Prints a line for each check, and fails if any check finds a problem.
    pub async fn run(self) -> Result<(), Failure> {
        let Startup { config, exposed_secrets, .. } =
            self.node.resolve(&self.client.data.dir).map_err(Failure::usage)?;
        let mut status = match Scope::from(&*config.data).ask::<StatusDocument>(ControlRequest::Status).await {
            Ok(status) => Some(status.labelled()),
            Err(ControlError::NotRunning(_)) => None,
            Err(error) => return Err(error.into()),
        };
        let mut findings = machine(&config, status.as_ref());
        findings.extend(exposed_secrets.iter().map(|exposed| checks::warning(&exposed.to_string())));
        findings.extend(config.tls.as_ref().map(checks::certificate));
        match &mut status {
            Some(status) => {
                // Drop the node's warnings that the machine checks have already reported.
                status.warnings.retain(|warning| findings.iter().all(|finding| finding.found != *warning));
                findings.extend(mesh(&config, status).await);
            }
            None => findings.push(checks::no_node(&config.data, FormerMember::of(&config.data).as_ref())),
        }
        if self.client.output.json {
            print::json(&findings)?;
        } else {
            for finding in &findings {
                writeln!(std::io::stdout(), "{}", single_line(&finding.to_string()))?;
            }
        }
        match findings.iter().filter(|finding| finding.remedy.is_some()).count() {
            0 => Ok(()),
            wrong => Err(Failure { message: format!("{wrong} of {} checks found a problem", findings.len()), code: 1 }),
        }
    }
}

/// Checks the machine as the running node sees it, or as a newly started one would.
fn machine(config: &NodeConfig, status: Option<&StatusDocument>) -> Vec<Finding> {
    raise_open_files();
    let allowance = status.map_or_else(ProcessLimits::now, |status| status.own.allowance);
    let budget = status.map_or(config.limits.host_bytes(), |status| status.own.host_budget_bytes);
    // The folder may not exist yet.
    let folder = config.data.ancestors().find(|folder| folder.exists()).unwrap_or(&config.data);
    // Skip the permission check for a running node, which may belong to another user.
    let usable = if status.is_some() { Ok(()) } else { target::check_folder(&config.data) };
    let free_bytes = usable.and_then(|()| free_disk_bytes(folder));
    let mut findings = vec![
        checks::disk(&config.data, free_bytes),
        checks::memory(&allowance, budget),
        checks::processors(&allowance),
        checks::open_files(&allowance),
    ];
    // These are the variables of this command. A running node has logged its own.
    findings.extend(test_variables::notice().as_deref().map(checks::warning));
    findings.extend(devices(config, status));
    if let Some(status) = status {
        let own = status.nodes.iter().find(|node| node.node_id == status.node_id);
        findings.push(checks::held_ports(&status.api, own.map_or(&[], |own| &own.addresses)));
    } else {
        let api = (Endpoint { transport: Transport::Tcp, address: config.api }, "--api");
        let listen: Vec<_> = config.listen.iter().map(ToString::to_string).collect();
        let ports = endpoints(&listen).into_iter().map(|endpoint| (endpoint, "--listen")).chain([api]);
        findings.extend(ports.map(|(endpoint, flag)| checks::free_port(&endpoint, flag, endpoint.bind())));
    }
    findings
}

/// Reports the devices in use, and why others are skipped.
fn devices(config: &NodeConfig, status: Option<&StatusDocument>) -> Vec<Finding> {
    // A kernel class, such as `cuda`, `vulkan-NAME` or `burn-cpu`.
    let running_class = status.and_then(|status| status.device.clone());
    let runs_on = |api| running_class.as_ref().is_some_and(|class| class.trim_start_matches("burn-").starts_with(api));
    // The node's own findings come first: a GPU that it has given up may pass a new probe, or hang in it.
    if let Some(status) = status
        && !status.own.gpu_fallbacks.is_empty()
    {
        let fallbacks = &status.own.gpu_fallbacks;
        let device = running_class.map(|class| checks::device(Ok(class)));
        return device.into_iter().chain(fallbacks.iter().map(checks::fallback)).collect();
    }
    let listed = config.devices();
    if listed.len() > 1 {
        // A running node has already checked every listed GPU.
        let check = |device| if running_class.is_some() { Ok(()) } else { select(device, config.executor()).map(drop) };
        let mut findings: Vec<_> = listed.iter().map(|&device| checks::listed_gpu(device, check(device))).collect();
        if running_class.is_none() {
            findings.extend(listed.iter().flat_map(|device| verdicts(*device)));
        }
        return findings;
    }
    // The node has checked its own device, and may have left no memory on it for a second check.
    if let Some(class) = &running_class
        && (config.device != Device::Auto || runs_on("cuda"))
    {
        return vec![checks::device(Ok(class.clone()))];
    }
    let selection = match select(config.device, config.executor()) {
        Ok(selection) => selection,
        Err(error) => return vec![checks::device(Err(error))],
    };
    let has_idle_gpu = selection.device != Device::Cpu && runs_on("cpu");
    let chosen = running_class.clone().unwrap_or_else(|| selection.device.to_string());
    let runs_on_other_gpu = runs_on("vulkan") || runs_on("metal");
    let mut findings = vec![checks::device(Ok(chosen))];
    for (device, reason) in &selection.skipped {
        if matches!(device, Device::Cuda(_)) || !runs_on_other_gpu {
            findings.push(checks::skipped(*device, reason, selection.is_faulty(*device)));
        }
    }
    if has_idle_gpu {
        findings.push(checks::idle_gpu(selection.device));
    }
    if running_class.is_none() {
        findings.extend(verdicts(selection.device));
    }
    findings
}

/// The faults that earlier checks of `device` on models have found.
fn verdicts(device: Device) -> impl Iterator<Item = Finding> {
    recorded_verdicts(device).into_iter().map(move |verdict| {
        let found = if verdict.is_usable {
            format!("{} runs on {device} {}", verdict.model, verdict.text)
        } else {
            format!("cannot run {}: {}", verdict.model, verdict.text)
        };
        checks::gpu_fault(&device.to_string(), found, verdict.is_usable)
    })
}

/// Checks the mesh through the local node, and probes its peers.
async fn mesh(config: &NodeConfig, status: &StatusDocument) -> Vec<Finding> {
    let (own, peers): (Vec<_>, Vec<_>) = status.nodes.iter().partition(|node| node.node_id == status.node_id);
    let own_endpoints: Vec<_> = own.iter().flat_map(|node| endpoints(&node.addresses)).collect();
    let probes = peers.iter().map(|peer| {
        let endpoints = endpoints_to_probe(&peer.addresses, &own_endpoints);
        join_all(endpoints.into_iter().take(ENDPOINTS_MAX).map(probe))
    });
    let replies = join_all(probes).await;
    let is_placed = status.model.is_some();
    let deployment = status.deployment.clone();
    let models = &status.model_details;
    // The status has details for only one model. They fully explain a peer's role only if that model is loaded and does
    // not share the nodes' memory with other models.
    let has_all_memory =
        status.selected_summary().is_none_or(|it| it.state != ModelState::Unloaded && it.share_bytes.is_none());
    let mut idle = Idle {
        models: (!has_all_memory).then(|| models.clone()),
        is_placed,
        is_dense: status.is_dense(),
        deployment,
        slow: Default::default(),
    };
    let has_placed_experts = idle.is_placed && !idle.is_dense;
    let has_idle_peer = peers.iter().any(|peer| peer.liveness == "up" && peer.experts == 0);
    // The plan shows whether a peer has no experts because it is too slow.
    if has_all_memory && has_placed_experts && has_idle_peer {
        let plan = ControlRequest::Plan(Plan::default());
        if let Ok(proposal) = Scope::from(&*config.data).ask::<Proposal>(plan).await {
            let others_s = proposal.others_answer_s();
            idle.slow = proposal.left_out().map(|home| (home.node, (home.answer_s, others_s))).collect();
        }
    }
    let offsets = Scope::from(&*config.data).ask::<BTreeMap<NodeId, i64>>(ControlRequest::Clocks).await;
    let clocks = checks::clocks(&status.nodes, &offsets.unwrap_or_default());
    let probed = peers.iter().zip(&replies);
    let blocked = probed.clone().find_map(|(peer, replies)| checks::local_network(peer, replies));
    let blocked = blocked.filter(|_| coel_os::local_network::is_restricted());
    let peer_findings = probed.map(|(peer, replies)| checks::peer(peer, replies, &idle)).chain(blocked);
    let single_copies = SingleCopy::at_risk(&status.single_copies).filter(|single| !single.stalled);
    let single_copy_warnings = single_copies.map(|single| checks::warning(&single.message));
    let only_embeds = !models.is_empty() && models.iter().all(|model| !model.kind.generates());
    let model_findings = models.iter().map(checks::model).chain(single_copy_warnings);
    let notes = status.notes.iter().chain(&status.paging).map(|note| checks::note(note));
    checks::mesh(status, only_embeds)
        .into_iter()
        .chain(notes)
        .chain(model_findings)
        .chain(clocks)
        .chain(peer_findings)
        .collect()
}

/// A peer's endpoints, without those that lead to this machine: the node's `own`, and loopback unless the peer has no
/// other address.
fn endpoints_to_probe(addresses: &[String], own: &[Endpoint]) -> Vec<Endpoint> {
    let mut theirs = endpoints(addresses);
    let is_loopback = |endpoint: &Endpoint| endpoint.address.ip().is_loopback();
    let has_other_address = !theirs.iter().all(is_loopback);
    theirs.retain(|endpoint| !(own.contains(endpoint) || (has_other_address && is_loopback(endpoint))));
    theirs
}
