//! The nodes that computed a completion, and those that a client can fail over to.

use std::fmt;
use std::net::SocketAddr;

use coel_base::requests::{RouteStage, Times, describe_route};
use serde::{Deserialize, Serialize};

use super::AdapterUsage;

/// The part of [`Usage`](super::Usage) that says where and how a completion ran. Its JSON ends `usage.coel`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteUsage {
    /// The id of the request's record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub times: Option<Times>,
    /// The stages that computed the last token, in order.
    pub route: Vec<RouteStage>,
    /// The routes that it took before that one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_routes: Vec<Vec<RouteStage>>,
    /// The number of times that the request lost its route and continued.
    pub failovers: u32,
    /// Draft tokens that speculative decoding sent for verification.
    #[serde(default)]
    pub drafted_tokens: u64,
    /// Draft tokens that were accepted into the reply.
    #[serde(default)]
    pub accepted_tokens: u64,
    /// Prompt rows that reused the expert outputs of a similar row. Set if fusion or pruning applied to the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows_fused: Option<u64>,
    /// Prompt rows that skipped their remote experts. Set along with `rows_fused`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows_pruned: Option<u64>,
    /// The adapter that the request selected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adapter: Option<AdapterUsage>,
    /// The nodes on other machines that slowed the request because other programs kept their CPUs busy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub busy_nodes: Vec<String>,
    /// The nodes that computed experts for the request's stages.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expert_hosts: Vec<String>,
    /// The idle nodes that computed parts of the request's matmuls.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub helpers: Vec<String>,
    /// The cached tokens that were restored from disk, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cached_tokens_disk: Option<u64>,
    /// The cached tokens that an earlier precision plan computed, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cached_tokens_earlier_plan: Option<u64>,
}

impl RouteUsage {
    /// Adds a completion of the same request that ended later.
    pub(super) fn add(&mut self, mut later: Self) {
        // `later` gets the lists of nodes of both. All fields that are not summed below come from it.
        for (own, all) in [
            (&mut self.busy_nodes, &mut later.busy_nodes),
            (&mut self.expert_hosts, &mut later.expert_hosts),
            (&mut self.helpers, &mut later.helpers),
        ] {
            own.retain(|node| !all.contains(node));
            all.append(own);
        }
        let sum = |a: Option<u64>, b: Option<u64>| match (a, b) {
            (Some(a), Some(b)) => Some(a.saturating_add(b)),
            _ => a.or(b),
        };
        *self = Self {
            failovers: self.failovers.saturating_add(later.failovers),
            drafted_tokens: self.drafted_tokens.saturating_add(later.drafted_tokens),
            accepted_tokens: self.accepted_tokens.saturating_add(later.accepted_tokens),
            rows_fused: sum(self.rows_fused, later.rows_fused),
            rows_pruned: sum(self.rows_pruned, later.rows_pruned),
            cached_tokens_disk: sum(self.cached_tokens_disk, later.cached_tokens_disk),
            cached_tokens_earlier_plan: sum(self.cached_tokens_earlier_plan, later.cached_tokens_earlier_plan),
            ..later
        };
    }
}

/// `a (layers 0-11) -> b (device 1, layers 12-23), 1 failover`
impl fmt::Display for RouteUsage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&describe_route(&self.route))?;
        match self.failovers {
            0 => Ok(()),
            1 => f.write_str(", 1 failover"),
            count => write!(f, ", {count} failovers"),
        }
    }
}

/// The API of another node of the mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeApi {
    /// The node's name, or `NAME#ID` if another member has the same name.
    pub name: String,
    /// The address, as reachable from this node's machine.
    pub address: SocketAddr,
    /// Whether it serves HTTPS.
    pub is_https: bool,
}

impl NodeApi {
    pub(crate) fn url(&self) -> String {
        api_url(self.address, self.is_https)
    }
}

/// The base URL of an API that listens on `address`.
pub fn api_url(address: SocketAddr, is_https: bool) -> String {
    format!("{}://{address}", if is_https { "https" } else { "http" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_lists_the_busy_nodes_of_all_its_completions() {
        let busy = |nodes: [&str; 2]| RouteUsage { busy_nodes: nodes.map(Into::into).into(), ..RouteUsage::default() };
        let mut usage = busy(["a", "b"]);
        usage.add(busy(["b", "c"]));
        assert_eq!(usage.busy_nodes, ["b", "c", "a"]);
    }
}
