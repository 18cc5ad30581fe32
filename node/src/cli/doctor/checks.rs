//! Turns the facts that `coel doctor` gathers into findings and remedies. Pure.
//!
//! Invariant: a finding has a remedy if and only if its check has failed. Warnings carry their advice in their text.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;
use std::{fmt, io};

use coel_base::system::ProcessLimits;
use coel_gossip::relay_of;
use coel_model::serve::device_name::{Device, DeviceError};
use coel_os::local_network;
use coel_placement::size::Size;
use coel_store::NodeId;
use coel_weights::input::fault::without_path;
use humantime::format_duration;
use serde::Serialize;

use super::reach::{Endpoint, Reply, Transport};
use crate::config::TlsFiles;
use crate::mesh::membership::former_member::FormerMember;
use crate::monitor::status::{DeploymentStatus, GpuFallback, MemberStatus, ModelSummary, StageStatus, StatusDocument};

/// Free disk space below which a node soon stops accepting weights.
const DISK_BYTES_MIN: u64 = 1 << 30;
/// File descriptors that a node needs under heavy client load.
const OPEN_FILES_MIN: usize = 1024;

/// The smallest clock offset that is reported. Smaller ones are harmless.
const CLOCK_OFFSET_MIN: Duration = Duration::from_secs(5);

/// The name of the check that shows the node's warnings. These findings have no remedy, because warnings include their
/// own advice and some only describe a risk.
const WARNING: &str = "warning";
/// The name of the readiness check in JSON output. Text output calls it `serving`.
const SERVING: &str = "answers";

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The name of the check.
    pub check: String,
    /// The observed state.
    pub found: String,
    /// The action to take, if there is a problem.
    pub remedy: Option<String>,
}

/// Formats the finding as one line.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { check, found, remedy } = self;
        let check = if check == SERVING { "serving" } else { check };
        match remedy {
            None => write!(f, "{} {check}: {found}", if check == WARNING { '!' } else { '✓' }),
            Some(remedy) => write!(f, "✗ {check}: {found}. {remedy}"),
        }
    }
}

fn passed(check: impl Into<String>, found: impl Into<String>) -> Finding {
    Finding { check: check.into(), found: found.into(), remedy: None }
}

fn failed(check: impl Into<String>, found: impl Into<String>, remedy: impl Into<String>) -> Finding {
    Finding { remedy: Some(remedy.into()), ..passed(check, found) }
}

/// Checks the free disk space for weights.
pub fn disk(data: &Path, free_bytes: io::Result<u64>) -> Finding {
    let folder = data.display();
    match free_bytes {
        Err(error) => {
            // Some errors name the folder already.
            let cause = without_path(data, &error);
            failed("disk", format!("{folder}: {cause}"), "Choose an accessible folder with --data")
        }
        Ok(free) if free < DISK_BYTES_MIN => {
            let remedy = "Free some space, or choose a folder on another disk with --data";
            failed("disk", format!("{} free for {folder}", Size(free)), remedy)
        }
        Ok(free) => passed("disk", format!("{} free for {folder}", Size(free))),
    }
}

/// Checks that the memory `budget` for models, in bytes, is within the process's limit.
pub fn memory(allowance: &ProcessLimits, budget: u64) -> Finding {
    let ProcessLimits { memory_bytes: allowed, machine_memory_bytes: machine, .. } = *allowance;
    let mut found = format!("{} of {} for models", Size(budget), Size(allowed));
    if allowed < machine {
        found += &format!("; the machine has {}, but a cgroup (container or service) limits it", Size(machine));
    }
    if budget > allowed {
        return failed("memory", found, "Lower --memory, or the system will kill the node");
    }
    passed("memory", found)
}

/// Reports the available processors.
pub fn processors(allowance: &ProcessLimits) -> Finding {
    let ProcessLimits { processors, machine_processors, .. } = allowance;
    passed("processors", format!("{processors} of {machine_processors} available"))
}

/// Checks the limit on open files.
pub fn open_files(allowance: &ProcessLimits) -> Finding {
    let found = format!("limit of {} open files and connections", allowance.open_files);
    if allowance.open_files < OPEN_FILES_MIN {
        return failed("files", found, "Raise it: `ulimit -n 65536`, or LimitNOFILE=65536 in a systemd unit");
    }
    passed("files", found)
}

/// Reports the compute device, or why the requested one is unusable.
pub fn device(chosen: Result<String, DeviceError>) -> Finding {
    match chosen {
        Err(error) => {
            failed("device", error.to_string(), "Install what is missing, or select another device with --device")
        }
        Ok(device) => passed("device", format!("computes on {device}")),
    }
}

/// Reports whether one GPU of a `--device` list can run a stage.
pub fn listed_gpu(device: Device, checked: Result<(), DeviceError>) -> Finding {
    let why = match checked {
        Ok(()) => return passed(device.to_string(), "can run a stage"),
        Err(DeviceError::Missing { missing, .. }) => missing,
        Err(error) => error.to_string(),
    };
    failed(device.to_string(), format!("cannot be used: {why}"), "Fix this, or remove it from --device")
}

/// Reports why `auto` skips a device. That is a problem only if the GPU is present and should work.
pub fn skipped(device: Device, reason: &str, is_faulty: bool) -> Finding {
    let check = device.to_string();
    let found = format!("skipped: {reason}");
    if is_faulty {
        failed(check, found, "Fix this to use the GPU, or choose a device with --device (for this command too)")
    } else {
        passed(check, found)
    }
}

/// Reports a GPU that the running node avoids, or uses with simpler kernels.
pub fn fallback(fallback: &GpuFallback) -> Finding {
    gpu_fault(&fallback.device, fallback.to_string(), fallback.keeps_gpu())
}

/// Reports a GPU's fault. It is only a warning if simpler kernels keep the GPU usable.
pub fn gpu_fault(device: &str, found: String, is_usable: bool) -> Finding {
    let remedy = "Check the driver, and run `coel restart`, which tests the GPU again. `coel bench --report --model PATH` gives details";
    if is_usable { warning(&found) } else { failed(device, found, remedy) }
}

/// Reports a GPU that `coel doctor` would select, although the running node uses the CPU. The check passes, because
/// there are harmless causes. The model may not fit the GPU. An integrated GPU may have beaten the CPU only because the
/// node is keeping the CPU busy.
pub fn idle_gpu(device: Device) -> Finding {
    passed(device.to_string(), "works, but the running node chose the CPU; its log says why")
}

/// Checks that a node could serve HTTPS from these files.
pub fn certificate(files: &TlsFiles) -> Finding {
    match files.load().and_then(|tls| files.check_dates(&tls)) {
        Ok(()) => passed("https", format!("{} matches its key", files.cert.display())),
        Err(error) => {
            failed("https", error.to_string(), "Replace the file, or choose others with --tls-cert and --tls-key")
        }
    }
}

/// Reports the ports of the running node.
pub fn held_ports(api: &str, addresses: &[String]) -> Finding {
    passed("ports", format!("listening on {api}, {}", addresses.join(", ")))
}

/// Checks that a port is free for a node to bind. `flag` selects another one.
pub fn free_port(endpoint: &Endpoint, flag: &str, bound: io::Result<()>) -> Finding {
    match bound {
        Ok(()) => passed("port", format!("{endpoint} is free")),
        Err(error) => {
            failed("port", format!("{endpoint}: {error}"), format!("Free the port, or choose another with {flag}"))
        }
    }
}

/// Reports that no node is running, so the mesh was not checked. A removal is a problem, unlike the user's own decision
/// to leave.
pub fn no_node(data: &Path, former: Option<&FormerMember>) -> Finding {
    let stopped = format!("not running on {}", data.display());
    match former {
        None => passed("node", format!("{stopped}, so only the machine was checked")),
        Some(left @ FormerMember::Left) => warning(&left.to_string()),
        Some(removed) => failed("node", format!("{stopped}, because {}", removed.cause()), removed.remedy()),
    }
}

/// Reports the relays through which peers reach this node, if it accepts no direct connections.
pub fn relays(status: &StatusDocument) -> Option<Finding> {
    let own = status.nodes.iter().find(|node| node.node_id == status.node_id)?;
    let addresses = own.addresses.iter().filter_map(|address| address.parse().ok());
    let relays: BTreeSet<_> =
        addresses.filter_map(|address| relay_of(&address)).map(|relay| relay.to_string()).collect();
    let names = status.nodes.iter().filter(|node| relays.contains(&node.peer_id)).map(|node| node.name.as_str());
    let names = names.collect::<Vec<_>>().join(" and ");
    let found = format!("this node is behind a NAT or a firewall, and others reach it through {names}");
    (!names.is_empty()).then(|| passed("network", found))
}

/// Reports the node's warnings, relays and readiness. A mesh that `only_embeds` is healthy without a chat model.
pub fn mesh(status: &StatusDocument, only_embeds: bool) -> Vec<Finding> {
    let own = status.nodes.iter().find(|node| node.node_id == status.node_id);
    let serving = match &status.readiness.waiting_for {
        Some(why) if only_embeds || own.is_some_and(|own| own.store_only) => passed(SERVING, why),
        None => passed(SERVING, "this node serves requests"),
        Some(why) => failed(SERVING, format!("not ready: {why}"), "Follow its progress with `coel status --watch`"),
    };
    status.warnings.iter().map(|warning| passed(WARNING, warning)).chain(relays(status)).chain([serving]).collect()
}

/// A risk that is not yet a problem.
pub fn warning(text: &str) -> Finding {
    passed(WARNING, text)
}

/// A limitation of a healthy mesh.
pub fn note(text: &str) -> Finding {
    passed("note", text)
}

/// Checks one of several models. An unloaded model is a problem only if it cannot be loaded.
pub fn model(model: &ModelSummary) -> Finding {
    let check = format!("model {}", model.name);
    match &model.problem {
        Some(problem) => {
            let remedy = "Fix this, or remove the model with `coel model rm`";
            failed(check, format!("{}: {problem}", model.state_in_words()), remedy)
        }
        None => passed(check, model.state.to_string()),
    }
}

/// Compares this machine's clock with the clock of each peer that replied.
pub fn clocks(nodes: &[MemberStatus], offsets_ms: &BTreeMap<NodeId, i64>) -> Vec<Finding> {
    let check_offset = |(node, &offset): (&NodeId, &i64)| {
        let skew = Duration::from_secs(offset.unsigned_abs() / 1000);
        let peer = nodes.iter().find(|peer| peer.node_id == *node)?;
        let direction = if offset > 0 { "ahead of" } else { "behind" };
        (skew >= CLOCK_OFFSET_MIN).then(|| {
            let found = format!("the clock of {} is {} {direction} this machine's", peer.name, format_duration(skew));
            let remedy = "Enable NTP on both machines (on Linux, `timedatectl set-ntp true`): invites expire by the clock of the \
                          member that checks them";
            failed("clock", found, remedy)
        })
    };
    let skewed: Vec<_> = offsets_ms.iter().filter_map(check_offset).collect();
    if !skewed.is_empty() {
        return skewed;
    }
    match offsets_ms.len() {
        0 => Vec::new(),
        1 => vec![passed("clock", "in sync with the other machine")],
        others => vec![passed("clock", format!("in sync with {others} other machines"))],
    }
}

/// Context that explains why a live peer may hold no experts.
#[derive(Debug, Default)]
pub struct Idle {
    /// The mesh's models, or `None` if all memory is allotted to the default model. The other fields describe only the
    /// default model.
    pub models: Option<Vec<ModelSummary>>,
    /// Whether a model is placed.
    pub is_placed: bool,
    /// Whether the placed model has no experts.
    pub is_dense: bool,
    /// The assignment of layers to nodes.
    pub deployment: DeploymentStatus,
    /// Nodes that the planner skips as too slow. Each has the latency of an expert call on that node, followed by the
    /// latency on the other nodes, in seconds.
    pub slow: BTreeMap<NodeId, (f64, f64)>,
}

/// Checks a peer, given the results of probing its endpoints.
pub fn peer(peer: &MemberStatus, replies: &[(Endpoint, Reply)], idle: &Idle) -> Finding {
    let check = format!("peer {}", peer.name);
    match peer.liveness.as_str() {
        "down" => down_peer(check, peer, replies),
        "incompatible" => {
            let found =
                format!("runs another release, coel {}", peer.version.as_deref().unwrap_or("of unknown version"));
            failed(check, found, "Upgrade the older nodes one after another; the mesh resumes by itself")
        }
        "suspect" => {
            let silence = peer.heard_s.map_or(String::new(), |seconds| format!(" for {seconds:.0} s"));
            let remedy = "If this continues, check whether its machine sleeps, is overloaded, or has lost its network";
            failed(check, format!("silent{silence}"), remedy)
        }
        _ => live_peer(check, peer, replies, idle),
    }
}

/// Recognizes Local Network Privacy on a Mac: this command reaches a peer on the LAN, and the node does not.
pub fn local_network(peer: &MemberStatus, replies: &[(Endpoint, Reply)]) -> Option<Finding> {
    let mut on_lan = replies.iter().filter(|(endpoint, _)| local_network::contains(endpoint.address.ip()));
    let is_blocked = peer.liveness == "down" && on_lan.any(|(_, reply)| *reply == Reply::Answer);
    let found = format!("this command reaches {} and the node does not, so macOS may be blocking the node", peer.name);
    is_blocked.then(|| failed("local network", found, local_network::REMEDY))
}

fn live_peer(check: String, peer: &MemberStatus, replies: &[(Endpoint, Reply)], idle: &Idle) -> Finding {
    let answers = |transport| {
        let mut probes = replies.iter().filter(|(endpoint, _)| endpoint.transport == transport);
        probes.any(|(_, reply)| *reply == Reply::Answer)
    };
    let mut found = peer.rtt_ms.map_or("up".to_owned(), |rtt| format!("up, {rtt:.1} ms away"));
    if let Some(relay) = &peer.relay {
        found += &format!(" through {relay}, since no direct path was found yet");
    }
    let has_quic = replies.iter().any(|(endpoint, _)| endpoint.transport == Transport::Quic);
    if has_quic && answers(Transport::Tcp) && !answers(Transport::Quic) {
        found += ", by TCP only (a firewall may drop UDP)";
    }
    let experts = peer.experts;
    let ready = peer.experts_ready;
    if peer.leaving {
        return passed(check, found + ", leaving");
    }
    if peer.store_only {
        return passed(check, found + ", storage only");
    }
    if let Some(models) = &idle.models {
        let hosted = models.iter().filter(|model| model.shares.iter().any(|share| share.node == peer.node_id));
        return match &hosted.map(|model| model.name.as_str()).collect::<Vec<_>>()[..] {
            [] => passed(check, found + ", no model needs its memory now"),
            names => passed(check, format!("{found}, gives memory to {}", names.join(", "))),
        };
    }
    let stage = |stage: &StageStatus| format!(", layers {} {}", stage.hop.layers_text(), stage.state.name());
    let stages: String = idle.deployment.stages_of(peer.node_id).map(stage).collect();
    found += &stages;
    if experts > 0 {
        let loads =
            if ready < experts { format!("{ready} of {experts} experts ready") } else { format!("{experts} experts") };
        return passed(check, format!("{found}, {loads}"));
    }
    if !stages.is_empty() {
        return passed(check, found);
    }
    if idle.deployment.entry_only.contains(&peer.node_id) {
        return passed(check, found + ", entry only: it takes requests and runs no layers");
    }
    if !idle.is_placed {
        return passed(check, found + ", no model is placed yet");
    }
    if idle.is_dense {
        return match peer.trunk {
            Some(precision) => passed(check, format!("{found}, the whole model at {precision}")),
            None => passed(check, found + ", starting"),
        };
    }
    if let Some((its_s, others_s)) = idle.slow.get(&peer.node_id) {
        let its_ms = its_s * 1e3;
        let others_ms = others_s * 1e3;
        let slow = format!(
            "{found}, without experts: a call would take {its_ms:.1} ms there, and {others_ms:.1} ms on the others"
        );
        return failed(check, slow, "A faster link (cable instead of Wi-Fi) or device there would change that");
    }
    let remedy = "Give it more memory (`coel up --memory SIZE` there); `coel plan` shows the resulting placement";
    let memory = peer
        .memory_budget_bytes
        .map_or("its memory budget is not known yet".into(), |bytes| format!("its memory budget is {}", Size(bytes)));
    failed(check, format!("{found}, without experts: {memory}"), remedy)
}

fn down_peer(check: String, peer: &MemberStatus, replies: &[(Endpoint, Reply)]) -> Finding {
    let endpoints_with = |wanted| {
        let probes = replies.iter().filter(|(_, reply)| *reply == wanted);
        probes.map(|(endpoint, _)| endpoint.to_string()).collect::<Vec<_>>().join(", ")
    };
    let answer = endpoints_with(Reply::Answer);
    let refusal = endpoints_with(Reply::Refusal);
    let silence = endpoints_with(Reply::Silence);
    let forget = format!("If it will not come back, `coel forget {}`", peer.node_id);
    let (why, remedy) = if !answer.is_empty() {
        let remedy =
            "Run `coel status` there: it may be starting, be in another mesh, or another program may have the port";
        (format!("something responds at {answer}"), remedy.to_owned())
    } else if !refusal.is_empty() {
        (format!("its machine refuses {refusal}"), format!("No node runs there: start it with `coel up`. {forget}"))
    } else if !silence.is_empty() {
        let remedy = format!(
            "Its machine is off or asleep, or a firewall drops these ports: turn it on, or open the ports. {forget}"
        );
        (format!("no response from {silence}"), remedy)
    } else {
        ("no address is known".into(), format!("Start it with `coel up`. {forget}"))
    };
    failed(check, format!("down; {why}"), remedy)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn a_budget_above_the_cgroup_limit_fails() {
        let allowance =
            ProcessLimits { memory_bytes: 2 * GIB, machine_memory_bytes: 24 * GIB, ..ProcessLimits::default() };
        let fits = memory(&allowance, GIB);
        assert!(fits.remedy.is_none() && fits.found.contains("the machine has 24.0 GiB"), "{fits}");
        assert!(memory(&allowance, 3 * GIB).remedy.unwrap().contains("--memory"));
    }

    #[test]
    fn machine_problems_come_with_remedies() {
        let data = Path::new("/data");
        assert_eq!(disk(data, Ok(40 * GIB)).remedy, None);
        assert!(disk(data, Ok(GIB / 2)).to_string().contains("✗ disk: 512.0 MiB free for /data. Free some space"));
        assert!(disk(data, Err(io::ErrorKind::PermissionDenied.into())).remedy.is_some());
        let few = ProcessLimits { open_files: 64, ..ProcessLimits::default() };
        assert!(open_files(&few).remedy.unwrap().contains("ulimit -n"));
        assert_eq!(device(Ok("cpu".into())).remedy, None);
        assert_eq!(skipped(Device::Cuda(0), "no driver", false).to_string(), "✓ cuda:0: skipped: no driver");
        let faulty = skipped(Device::Cuda(1), "no libnvrtc.so", true).to_string();
        assert!(faulty.starts_with("✗ cuda:1: skipped: no libnvrtc.so. Fix this"), "{faulty}");
        let endpoint = Endpoint { transport: Transport::Tcp, address: "0.0.0.0:4600".parse().unwrap() };
        assert_eq!(free_port(&endpoint, "--listen", Ok(())).remedy, None);
        assert!(
            free_port(&endpoint, "--listen", Err(io::ErrorKind::AddrInUse.into())).remedy.unwrap().contains("--listen")
        );
    }

    fn member(liveness: &str, experts: usize) -> MemberStatus {
        serde_json::from_value(json!({
            "node_id": 2, "name": "cellar", "peer_id": "", "liveness": liveness, "leaving": false, "voter": false,
            "experts": experts, "experts_ready": experts, "precisions": {"q4": 0, "q8": 0, "exact": experts},
        }))
        .unwrap()
    }

    /// Checks the finding for a peer whose TCP and UDP ports gave these replies.
    #[track_caller]
    fn check(node: &MemberStatus, replies: &[Reply], idle: &Idle, found: &str, remedy: Option<&str>) {
        let endpoint = |transport| Endpoint { transport, address: "10.0.0.7:4600".parse().unwrap() };
        let endpoints = [Transport::Tcp, Transport::Quic].map(endpoint);
        let replies: Vec<_> = endpoints.into_iter().zip(replies.iter().copied()).collect();
        let finding = peer(node, &replies, idle);
        assert!(finding.found.contains(found), "{finding}");
        match (&finding.remedy, remedy) {
            (Some(said), Some(part)) => assert!(said.contains(part), "{finding}"),
            (said, expected) => assert_eq!(said.as_deref(), expected, "{finding}"),
        }
    }

    #[test]
    fn probe_results_explain_why_a_peer_is_down() {
        use Reply::{Answer, Refusal, Silence};
        let (down, idle) = (member("down", 3), Idle::default());
        check(&down, &[Refusal, Refusal], &idle, "refuses TCP 10.0.0.7:4600, UDP 10.0.0.7:4600", Some("`coel up`"));
        check(&down, &[Refusal, Silence], &idle, "refuses TCP 10.0.0.7:4600", Some("coel forget 2"));
        check(&down, &[Silence, Silence], &idle, "no response", Some("firewall"));
        check(&down, &[Answer, Silence], &idle, "something responds at TCP", Some("`coel status` there"));
        check(&down, &[], &idle, "no address", Some("`coel up`"));
        let suspect = MemberStatus { heard_s: Some(4.2), ..member("suspect", 3) };
        check(&suspect, &[Silence, Silence], &idle, "silent for 4 s", Some("sleeps"));
    }

    #[test]
    fn a_lan_peer_that_only_the_command_reaches_suggests_local_network_privacy() {
        let finding = |liveness, address: &str, reply| {
            let endpoint = Endpoint { transport: Transport::Tcp, address: address.parse().unwrap() };
            local_network(&member(liveness, 3), &[(endpoint, reply)])
        };
        assert!(finding("down", "10.0.0.7:4600", Reply::Answer).unwrap().remedy.unwrap().contains("System Settings"));
        assert_eq!(finding("up", "10.0.0.7:4600", Reply::Answer), None);
        assert_eq!(finding("down", "10.0.0.7:4600", Reply::Silence), None);
        assert_eq!(finding("down", "100.64.0.7:4600", Reply::Answer), None, "a VPN is not restricted");
    }

    #[test]
    fn clock_skew_is_reported_with_the_peers_name() {
        let nodes = [member("up", 3)];
        let found = |offset| clocks(&nodes, &BTreeMap::from([(NodeId(2), offset)]));
        assert_eq!(found(4_999)[0].remedy, None);
        let ahead = found(190_500)[0].to_string();
        assert!(
            ahead.starts_with("✗ clock: the clock of cellar is 3m 10s ahead of this machine's. Enable NTP"),
            "{ahead}"
        );
        assert!(found(-5_000)[0].found.contains("5s behind"));
        assert_eq!(clocks(&nodes, &BTreeMap::new()), []);
    }

    #[test]
    fn a_live_peer_is_reported_with_its_role() {
        use Reply::{Answer, Silence};
        let placed = || Idle { is_placed: true, ..Idle::default() };
        let both = [Answer, Answer];
        check(&member("up", 3), &both, &placed(), "up, 3 experts", None);
        check(&member("up", 3), &[Answer, Silence], &placed(), "by TCP only", None);
        let relayed = MemberStatus { relay: Some("attic".into()), ..member("up", 3) };
        check(&relayed, &[Answer, Silence], &placed(), "up through attic, since no direct path was found yet", None);
        check(&MemberStatus { experts_ready: 1, ..member("up", 3) }, &both, &placed(), "1 of 3 experts ready", None);
        check(&MemberStatus { leaving: true, ..member("up", 0) }, &both, &placed(), "leaving", None);
        check(&MemberStatus { store_only: true, ..member("up", 0) }, &both, &placed(), "storage only", None);
        check(&member("up", 0), &both, &Idle::default(), "no model", None);
        check(&member("up", 0), &both, &Idle { is_dense: true, ..placed() }, "starting", None);
        let stage = json!({"node": 2, "name": "cellar", "device": 0, "layers": [4, 8], "trunk": "q4", "trunk_wanted": "q4",
                           "state": "running"});
        let deployed = |deployment| Idle { deployment: serde_json::from_value(deployment).unwrap(), ..placed() };
        check(&member("up", 0), &both, &deployed(json!({ "stages": [stage] })), "up, layers 4-7 running", None);
        check(&member("up", 0), &both, &deployed(json!({ "entry_only": [2] })), "entry only", None);
        let small = MemberStatus { memory_budget_bytes: Some(GIB), ..member("up", 0) };
        check(&small, &both, &placed(), "budget is 1.0 GiB", Some("more memory"));
        let slow = Idle { slow: BTreeMap::from([(NodeId(2), (0.08, 0.003))]), ..placed() };
        check(&small, &both, &slow, "80.0 ms there, and 3.0 ms on the others", Some("faster link"));
    }

    #[test]
    fn among_several_models_only_one_that_cannot_run_is_a_problem() {
        let shares = serde_json::from_value(json!([{"node": 2, "name": "cellar", "bytes": GIB}])).unwrap();
        let small = ModelSummary { name: "small".into(), shares, ..ModelSummary::default() };
        let large = ModelSummary { name: "large".into(), problem: Some("needs 9 GiB".into()), ..Default::default() };
        assert_eq!(model(&small).remedy, None);
        assert!(model(&large).to_string().starts_with("✗ model large: unloaded: needs 9 GiB."), "{}", model(&large));
        let among = |models| Idle { models: Some(models), is_placed: true, ..Idle::default() };
        check(&member("up", 0), &[], &among(vec![large.clone(), small]), "up, gives memory to small", None);
        check(&member("up", 0), &[], &among(vec![large]), "no model needs its memory", None);
    }

    #[test]
    fn a_fallback_to_the_cpu_is_a_problem_only_if_the_gpu_is_faulty() {
        assert!(idle_gpu(Device::Cuda(0)).remedy.is_none());
        assert!(skipped(Device::Cuda(0), "NVRTC is not installed", true).remedy.is_some());
    }
}
