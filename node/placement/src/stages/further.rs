//! Adds further routes beside a chain, for the sites that have users and for requests that queue.
//!
//! A further route covers all layers on devices of its own, at the chain's precisions. It may have other boundaries and
//! a shorter context. Deployed stages are used before new ones.

mod search;

use std::collections::BTreeMap;

use coel_store::Stages;

use self::search::{Route, Search};
use super::StageInput;
use super::capacity::{Fitted, Planner};
use super::replicas::{DEPLOYED_SLACK, keeps_up};
use super::timing::{SITE_S, Timing, entry_shares};
use crate::usage::concurrency::Concurrency;

/// The routes that were added to a chain.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct FurtherRoutes {
    pub for_sites: usize,
    pub for_queues: usize,
    /// The number of routes that are the fastest for some node with users, the chain included.
    pub preferred: usize,
    /// Whether every node with users prefers one of them to the chain.
    pub replace_chain: bool,
    /// Whether one of them has several stages.
    pub is_any_split: bool,
    /// The context of each of their devices that has a shorter one than the chain.
    pub short_contexts: BTreeMap<usize, usize>,
}

impl FurtherRoutes {
    pub fn is_empty(&self) -> bool {
        self.for_sites + self.for_queues == 0
    }
}

/// The routes so far, the chain first.
struct Routes<'a> {
    planner: &'a Planner<'a>,
    kept: &'a Stages,
    routes: Vec<Route>,
    /// Their stages.
    taken: Vec<Fitted>,
}

impl StageInput<'_> {
    /// Assumes that `requests` run at once, and enter in proportion to the nodes' recent tokens.
    pub fn assume_requests(&mut self, requests: f64) {
        let mut nodes = Vec::from_iter(self.devices.iter().map(|device| device.slot.node));
        nodes.dedup();
        let shares = entry_shares(self, &nodes);
        let by_node = nodes.into_iter().zip(shares).map(|(node, share)| (node, share * requests)).collect();
        self.concurrency = Concurrency { by_node, total: requests, keeps_deployed: false };
    }

    /// Whether the load keeps the deployed replicas that go beyond this many `stages`.
    pub(super) fn needs_more_than(&self, stages: usize) -> bool {
        let load = &self.concurrency;
        let is_needed = load.is_several() && DEPLOYED_SLACK * load.total > stages as f64;
        !self.is_replication_fixed && (load.keeps_deployed || is_needed)
    }
}

impl Planner<'_> {
    /// The stages of `chain`, followed by those of its further routes. The stages in `kept` are preferred.
    pub fn with_further_routes(&self, chain: &[Fitted], kept: &Stages) -> (Vec<Fitted>, FurtherRoutes) {
        let mut users = self.entries.clone();
        users.retain(|(entry, _)| self.input.has_users(self.node(*entry)));
        if users.is_empty() && !self.input.needs_more_than(chain.len()) {
            return (chain.to_vec(), FurtherRoutes::default());
        }
        users.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        let users = Vec::from_iter(users.into_iter().map(|(entry, _)| entry));

        let mut all = Routes { planner: self, kept, routes: Vec::new(), taken: Vec::new() };
        all.push(Route::new(self, chain.to_vec()));
        all.add_for_sites(&users);
        let for_sites = all.routes.len() - 1;
        let is_preferred = |index: &usize| users.iter().any(|&entry| all.fastest(entry).0 == *index);
        let preferred = (0..all.routes.len()).filter(is_preferred).count();
        let replace_chain = for_sites > 0 && !is_preferred(&0);
        for entry in self.loaded_sites() {
            all.add_for_queues(entry);
        }

        let for_queues = all.routes.len() - 1 - for_sites;
        let is_any_split = all.routes[1..].iter().any(|route| route.stages.len() > 1);
        let mut short_contexts = BTreeMap::new();
        for Route { stages, short_context, .. } in &all.routes {
            short_contexts.extend(stages.iter().filter_map(|stage| Some((stage.device, (*short_context)?))));
        }
        (all.taken, FurtherRoutes { for_sites, for_queues, preferred, replace_chain, is_any_split, short_contexts })
    }

    /// One entry device of each site with lasting requests, the busiest first.
    fn loaded_sites(&self) -> Vec<usize> {
        let load = &self.input.concurrency;
        let requests = |entry: usize| load.at(self.node(entry));
        let mut entries = Vec::from_iter(self.entries.iter().map(|(entry, _)| *entry));
        entries.retain(|&entry| load.keeps_deployed || requests(entry) > 0.0);
        entries.sort_by(|&a, &b| requests(b).total_cmp(&requests(a)));
        self.one_per_site(&entries)
    }

    /// The `entries` that are not at the site of an earlier one.
    pub fn one_per_site(&self, entries: &[usize]) -> Vec<usize> {
        let mut firsts: Vec<usize> = Vec::new();
        for &entry in entries {
            if firsts.iter().all(|&first| self.are_apart(first, entry)) {
                firsts.push(entry);
            }
        }
        firsts
    }
}

impl Routes<'_> {
    /// Gives each of the entry devices in `users` a route of its own if that spares it a distant link.
    fn add_for_sites(&mut self, users: &[usize]) {
        let input = self.planner.input;
        let routes_max = if input.is_replication_fixed { input.replicas } else { usize::MAX };
        for &entry in users {
            let (_, present) = self.fastest(entry);
            let still_helps = |route: &Route| {
                let timing = route.timing(self.planner, entry);
                timing.token_s() < present.token_s()
                    && DEPLOYED_SLACK * (present.latency_s() - timing.latency_s()) >= SITE_S
            };
            if self.routes.len() < routes_max
                && DEPLOYED_SLACK * present.latency_s() >= SITE_S
                && let Some(route) = self.longest_context(|search| search.deployed(entry).filter(still_helps))
            {
                self.push(route);
            }
        }
        for entry in self.planner.one_per_site(users) {
            let (_, present) = self.fastest(entry);
            let helps = |route: &Route| route.timing(self.planner, entry).is_local_beside(present);
            if self.routes.len() < routes_max
                && present.latency_s() >= SITE_S
                && let Some(route) = self.longest_context(|search| search.fresh(entry).filter(helps))
            {
                self.push(route);
            }
        }
    }

    /// Adds routes for `entry` for as long as requests outnumber the stages that they can use. A deployed route stays
    /// until the others could take [`DEPLOYED_SLACK`] times the load.
    fn add_for_queues(&mut self, entry: usize) {
        let input = self.planner.input;
        let (_, best) = self.fastest(entry);
        loop {
            let is_usable = |route: &Route, slack: f64| keeps_up(route.timing(self.planner, entry), best, slack, false);
            let usable = self.routes.iter().filter(|route| is_usable(route, DEPLOYED_SLACK));
            let stages: usize = usable.map(|route| route.stages.len()).sum();
            if !input.needs_more_than(stages) {
                return;
            }
            let is_needed = |route: &Route, slack: f64| slack * self.requests_for(route, slack) > stages as f64;
            let stays = |route: &Route| {
                is_usable(route, DEPLOYED_SLACK)
                    && (input.concurrency.keeps_deployed || is_needed(route, DEPLOYED_SLACK))
            };
            let helps = |route: &Route| is_usable(route, 1.0) && is_needed(route, 1.0);
            let deployed = self.longest_context(|search| search.deployed(entry).filter(stays));
            let fresh = || self.longest_context(|search| search.fresh(entry).filter(helps));
            let Some(route) = deployed.or_else(fresh) else { return };
            self.push(route);
        }
    }

    /// The number of concurrent requests that could use `route`.
    fn requests_for(&self, route: &Route, slack: f64) -> f64 {
        let planner = self.planner;
        let load = &planner.input.concurrency;
        let can_use =
            |entry: &usize| keeps_up(route.timing(self.planner, *entry), self.fastest(*entry).1, slack, false);
        let entries = planner.entries.iter().map(|(entry, _)| *entry).filter(can_use);
        entries.map(|entry| load.at(planner.node(entry))).sum::<f64>().min(load.total)
    }

    /// The first route that `search` finds on the free devices: with the chain's context, or else with half of it, and
    /// so on. Longer conversations then use the chain.
    fn longest_context(&self, search: impl Fn(&Search<'_>) -> Option<Route>) -> Option<Route> {
        let planner = self.planner;
        let chain = &self.routes[0].stages;
        let free = Vec::from_iter(planner.devices().filter(|device| self.taken.iter().all(|it| it.device != *device)));
        let growing = free.iter().map(|&device| &planner.input.devices[device]).filter(|device| device.grows_kv);
        let least_tokens = growing.map(|device| device.kv_tokens).min().unwrap_or(usize::MAX);
        let mut found = search(&Search { planner, chain, kept: self.kept, taken: &self.taken });
        let mut tokens = planner.context(chain[0].device);
        // A number of replicas that the user has set is one of full replicas.
        while found.is_none() && tokens > least_tokens && !planner.input.is_replication_fixed {
            tokens /= 2;
            let mut shorter = planner.clone();
            free.iter().for_each(|&device| shorter.limit_context(device, tokens));
            let route = search(&Search { planner: &shorter, chain, kept: self.kept, taken: &self.taken });
            found = route.map(|route| Route { short_context: Some(tokens), ..route });
        }
        found
    }

    fn push(&mut self, route: Route) {
        self.taken.extend_from_slice(&route.stages);
        self.routes.push(route);
    }

    /// The index and the timing of the route that decodes fastest for `entry`.
    fn fastest(&self, entry: usize) -> (usize, Timing) {
        let timings = self.routes.iter().map(|route| route.timing(self.planner, entry)).enumerate();
        timings.min_by(|(_, a), (_, b)| a.token_s().total_cmp(&b.token_s())).expect("the chain is a route")
    }
}
