//! Checks that the parts of a scenario fit together. Each error names the field and a fix. Pure.

use anyhow::{Result, bail, ensure};

use super::{Action, Compute, Event, LinkTable, Scenario, Workload};

/// With more nodes, a run would mostly measure the OS scheduler of the one real machine.
const NODES_MAX: usize = 32;

impl Scenario {
    pub(super) fn check(&self) -> Result<()> {
        let names: Vec<_> = self.nodes.iter().map(|node| node.name.as_str()).collect();
        ensure!(
            (1..=NODES_MAX).contains(&names.len()),
            "nodes: there are {}; a scenario has 1 to {NODES_MAX}",
            names.len()
        );
        for (index, name) in names.iter().enumerate() {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-';
            ensure!(
                !name.is_empty() && name.chars().all(is_plain),
                "nodes: name = \"{name}\": write letters, digits and '-'"
            );
            ensure!(!names[..index].contains(name), "nodes: name = \"{name}\" is used twice; names must be unique");
        }
        let known = |field: &str, name: &String| self.check_name(field, name);
        self.links.iter().flat_map(LinkTable::names).try_for_each(|name| known("links", name))?;
        self.events.iter().flat_map(|event| event.action.names()).try_for_each(|name| known("events", name))?;
        self.workload.ask.iter().try_for_each(|name| known("workload.ask", name))?;
        self.check_nodes()?;
        self.check_late_nodes()?;
        self.check_member_changes()?;
        self.check_disk_events()?;
        self.check_workload()
    }

    fn check_nodes(&self) -> Result<()> {
        if let Some(first) = self.nodes.first().filter(|first| first.behind_nat) {
            bail!(
                "nodes: {:?} is behind a NAT, and the others could not join it; begin with a node that is not",
                first.name
            );
        }
        let with_command = self.nodes.iter().filter(|node| node.run.is_some()).count();
        if with_command != 0 && with_command != self.nodes.len() {
            bail!(
                "nodes: {with_command} of {} have run; either every node runs coel, or each has a command",
                self.nodes.len()
            );
        }
        let emulated = self.nodes.iter().filter(|node| node.compute.is_some()).count();
        if emulated != 0 && emulated != self.nodes.len() {
            bail!(
                "nodes: {emulated} of {} have compute; replies are comparable only where all or none have",
                self.nodes.len()
            );
        }
        let speeds = self.nodes.iter().filter_map(|node| Some((&node.name, node.compute?)));
        for (name, Compute { gb_s, gflop_s }) in speeds {
            let is_speed = |speed| (0.001..=1e6).contains(&speed);
            ensure!(
                is_speed(gb_s) && is_speed(gflop_s),
                "nodes: {name} has compute = {{ gb_s = {gb_s}, gflop_s = {gflop_s} }}; write numbers from 0.001 to 1000000"
            );
        }
        if let Some(node) = self.nodes.iter().find(|node| node.compute.is_some() && node.device.is_some()) {
            bail!("nodes: {} has device and compute; the device is emulated, so leave one out", node.name);
        }
        if let Some(node) = self.nodes.iter().find(|node| node.shed && node.run.is_some()) {
            bail!("nodes: {} has shed and run; shed applies only to nodes that run coel", node.name);
        }
        if let Some(node) = self.nodes.iter().find(|node| node.api.is_some() && node.run.is_none()) {
            bail!("nodes: {} has api but no run; api applies only to nodes with a custom command", node.name);
        }
        Ok(())
    }

    /// Checks that the late nodes are listed last, and that nothing needs them before they join.
    fn check_late_nodes(&self) -> Result<()> {
        let initial = self.initial_nodes();
        ensure!(initial > 0, "nodes: {} creates the mesh, so it cannot be late", self.nodes[0].name);
        for node in &self.nodes[initial..] {
            let name = &node.name;
            ensure!(node.late, "nodes: {name} follows a late node; list the late nodes last");
            let events = self.events.iter().filter(|event| event.action.needs_start_of(name));
            let first = events.clone().min_by_key(|event| event.at);
            ensure!(
                first.is_some_and(|event| matches!(event.action, Action::Join(_))),
                "events: {name} is late, so its first event must be join = \"{name}\""
            );
            ensure!(
                !events.clone().any(|event| event.action.is_load()),
                "events: {name} is late; outside load is for nodes that run from the start"
            );
            ensure!(
                !self.workload.ask.contains(name),
                "workload.ask: {name} is late, and misses the undisturbed run; ask other nodes"
            );
        }
        Ok(())
    }

    /// Checks that the rest of the scenario allows for nodes that join late or leave.
    fn check_member_changes(&self) -> Result<()> {
        for node in self.nodes.iter().filter(|node| node.late || self.leaves(&node.name)) {
            let name = &node.name;
            ensure!(node.run.is_none(), "nodes: {name} has run; only nodes that run coel can join late or leave");
            ensure!(
                !self.expect.entry_only.contains(name),
                "expect.entry_only: {name} joins late or leaves; name nodes that are members throughout"
            );
            ensure!(
                self.expect.remote_rounds.is_none() || !self.leaves(name),
                "expect: remote_rounds needs every node at the end, but {name} leaves; leave it out"
            );
        }
        ensure!(
            self.workload.requests == 0 || !self.asked().is_empty(),
            "workload: every node joins late or leaves; name those that get requests with ask"
        );
        Ok(())
    }

    /// Checks that the events on disks suit the nodes' disks.
    fn check_disk_events(&self) -> Result<()> {
        for node in self.nodes.iter().filter(|node| node.disk.is_some()) {
            if self.events.iter().any(|event| event.action.replaces_disk_of(&node.name)) {
                bail!(
                    "events: {} has a disk of its own, whose content cannot be replaced; leave `disk` out, or power_cut and put_back_disk",
                    node.name
                );
            }
        }
        self.check_restores()?;
        for event in &self.events {
            if let Action::FillDisk(name) | Action::FreeDisk(name) = &event.action
                && self.nodes[self.index(name)].disk.is_none()
            {
                bail!(
                    "events: {name} has no disk of its own that could be filled; give it one, e.g. disk = \"256MiB\""
                );
            }
        }
        Ok(())
    }

    /// Checks that every restore follows a backup.
    fn check_restores(&self) -> Result<()> {
        for event in &self.events {
            let Action::PutBackDisk(name) = &event.action else { continue };
            let is_backup = |other: &&Event| matches!(&other.action, Action::SaveDisk(node) if node == name);
            ensure!(
                self.events.iter().filter(is_backup).any(|backup| backup.at <= event.at),
                "events: the disk of {name} is restored, but was not saved before; add an earlier save_disk = \
                 \"{name}\""
            );
        }
        Ok(())
    }

    fn check_workload(&self) -> Result<()> {
        let Workload { requests, concurrency, arrivals_per_s, domains, writes_per_s, .. } = &self.workload;
        ensure!(
            writes_per_s.is_none_or(|rate| rate.is_finite() && rate > 0.0),
            "workload: writes_per_s = {} is not a valid rate; expected a number above 0",
            writes_per_s.unwrap_or_default()
        );
        ensure!(
            writes_per_s.is_none() || self.nodes.iter().all(|node| node.run.is_none()),
            "workload: writes_per_s is for nodes that run coel; leave it out"
        );
        if let (Some(concurrency), Some(arrivals)) = (concurrency, arrivals_per_s) {
            bail!(
                "workload: concurrency = {concurrency} and arrivals_per_s = {arrivals} exclude each other; leave one out"
            );
        }
        ensure!(*concurrency != Some(0), "workload: concurrency = 0 sends no requests; expected 1 or more");
        ensure!(
            arrivals_per_s.is_none_or(|rate| rate.is_finite() && rate > 0.0),
            "workload: arrivals_per_s = {} is not a valid rate; expected a number above 0",
            arrivals_per_s.unwrap_or_default()
        );
        ensure!(
            *requests == 0 || !domains.is_empty(),
            "workload: domains = [] has no prompts; name one, e.g. \"chat\""
        );
        let all_run_unemulated_coel = self.nodes.iter().all(|node| node.compute.is_none() && node.run.is_none());
        ensure!(
            self.expect.remote_rounds.is_none() || all_run_unemulated_coel,
            "expect: remote_rounds needs nodes that run coel and compute; leave it out"
        );
        for index in self.asked() {
            let node = &self.nodes[index];
            if node.run.is_some() && node.api.is_none() {
                bail!("workload: {} is asked, but has no api; give it one, or name others with ask", node.name);
            }
        }
        Ok(())
    }

    /// Checks that `field` names a node.
    pub(in crate::laboratory) fn check_name(&self, field: &str, name: &str) -> Result<()> {
        let names: Vec<_> = self.nodes.iter().map(|node| node.name.as_str()).collect();
        ensure!(names.contains(&name), "{field}: there is no node \"{name}\"; the nodes are {}", names.join(", "));
        Ok(())
    }
}
