//! `coel weights ls`: lists the holders of each slice and the cost of fetching it.

use std::collections::{BTreeMap, BTreeSet};

use coel_base::system::run_blocking;
use coel_store::{BlobId, EncoderEntry, NodeId, Slice};
use serde::{Deserialize, Serialize};

use super::stock::Stock;
use super::{Shares, Stocks};
use crate::catalog::blob_users::{disk_bytes, stored_files};
use crate::catalog::encoders::census_id;
use crate::catalog::inventory::copies::{Holders, Way};
use crate::catalog::inventory::parts::{ModelPart, PartName, Selection, slice_name, stored_precision};
use crate::catalog::inventory::share::DiskShare;
use crate::mesh::weights::single_copies::SingleCopy;

/// The output of `coel weights ls`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// The model's id.
    pub model: String,
    /// The name of the node that made this listing.
    pub node: String,
    pub node_id: Option<NodeId>,
    /// The display label of each member.
    pub labels: BTreeMap<NodeId, String>,
    /// One row per slice, in manifest order.
    pub slices: Vec<SliceRow>,
    /// Covers all models. Empty for a stopped node.
    pub single_copies: Vec<SingleCopy>,
    /// The size of this node's files that belong to no model.
    pub leftover_bytes: u64,
    /// The size of the model's files in this node's data folder. `None` for a model that the log does not list.
    pub disk_bytes: Option<u64>,
    /// The model's name.
    pub name: Option<String>,
    /// The ids of the mesh's other models, sorted by name.
    pub other_models: Vec<String>,
}

/// One slice of a part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SliceRow {
    /// The part's name, such as `config.json`, `layer.3` or `3.17`.
    pub part: String,
    /// `exact`, `base` or `refine`; `file` for a file.
    pub slice: String,
    /// The blob's length.
    pub bytes: u64,
    /// The blob's hash.
    pub blob: BlobId,
    /// Whether the placement assigns it to the node that made the listing.
    pub wanted: bool,
    /// Whether it is on that node's disk.
    pub here: bool,
    /// Time of its last successful verification there, in Unix milliseconds.
    pub verified_ms: Option<u64>,
    /// The other nodes that have it, by name.
    pub others: Vec<String>,
    /// Bytes to download: 0 if it is local or can be derived locally, `None` if it is unavailable.
    pub fetch_bytes: Option<u64>,
    /// The sources of that download.
    pub from: Vec<String>,
    /// In the order of `others`.
    pub other_ids: Vec<NodeId>,
    /// In the order of `from`; empty for the cloud.
    pub from_ids: Vec<NodeId>,
    /// Whether only one disk has its part at the needed precision.
    pub single_copy: bool,
    /// For a ladder, the quantization type of the rung that the slice belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rung: Option<String>,
    /// Whether no node has downloaded and hashed this ladder range yet. `blob` is then a placeholder.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pending: bool,
}

impl Listing {
    /// Replaces node names with unique labels, so that nodes of the same name stay distinct, and slice names with rung
    /// names.
    pub(crate) fn labelled(mut self) -> Self {
        let relabel = |node: &NodeId, name: &mut String| {
            if let Some(label) = self.labels.get(node) {
                name.clone_from(label);
            }
        };
        if let Some(node) = &self.node_id {
            relabel(node, &mut self.node);
        }
        for row in &mut self.slices {
            if let Some(rung) = &row.rung {
                row.slice.clone_from(rung);
            }
            for (node, name) in row.other_ids.iter().zip(&mut row.others) {
                relabel(node, name);
            }
            for (node, name) in row.from_ids.iter().zip(&mut row.from) {
                relabel(node, name);
            }
        }
        self
    }
}

fn name(stock: &Stock, node: NodeId) -> String {
    stock.state.members.get(&node).map_or_else(|| format!("node {node}"), |member| member.name.clone())
}

/// Lists the slices of the selected parts: all of them, or those that `node` has. With `missing`, lists those that are
/// assigned to `node` (by default this node) but not on its disk.
///
/// # Errors
/// The node, expert or layer does not exist.
pub(super) async fn list(
    stocks: Stocks,
    which: Selection,
    missing: bool,
    node: Option<&str>,
) -> anyhow::Result<Listing> {
    let stock = stocks.any().clone();
    let node = node.map(|called| stock.member(called)).transpose()?;
    run_blocking(move || {
        let mut listed = Vec::new();
        // The model comes first. Its tower follows, but has none of the layers and experts that a selection can name.
        let count = if matches!(which, Selection::These { .. }) { 1 } else { stocks.models.len() };
        for (stock, shares) in &stocks.models[..count] {
            let rows = Rows::new(stock, shares, node);
            let chosen = which.choose_for(&stock.manifest, &rows.own, None)?;
            let slices = chosen.iter().flat_map(|(part, _)| part.blobs.iter().map(move |(slice, _)| (part, *slice)));
            let shown = slices.filter(|(part, slice)| match (missing, node) {
                (true, _) => rows.subject_wants(part, *slice) && !rows.subject_has(part, *slice),
                (false, Some(_)) => rows.subject_has(part, *slice),
                (false, None) => true,
            });
            listed.extend(shown.map(|(part, slice)| rows.row(part, slice)));
        }
        let node = stock.node.map_or_else(|| stock.data.display().to_string(), |node| name(&stock, node));
        let labels = stock.state.labels().into_map();
        let single_copies = stock.running.as_ref().map(|running| SingleCopy::all(&running.view)).unwrap_or_default();
        let files = stored_files(&stock.blobs)?;
        let mut ledger = stocks.ledger();
        ledger.reserved.ids.extend(stocks.restorable());
        let leftover_bytes = ledger.leftover_bytes(&files);
        let mut others = Vec::from_iter(stock.state.registrations().filter(|(id, _)| *id != stock.model));
        others.sort_by(|(_, a), (_, b)| a.name.cmp(&b.name));
        let registry = stock.running.as_ref().map(|running| &running.registry);
        Ok(Listing {
            disk_bytes: disk_bytes(&stock.state, &stock.blobs, registry)?.get(&stock.model).copied(),
            name: Some(stock.model_name()),
            other_models: others.iter().map(|(id, _)| id.to_string()).collect(),
            model: stock.model.to_string(),
            node,
            node_id: stock.node,
            labels,
            slices: listed,
            single_copies,
            leftover_bytes,
        })
    })
    .await
}

/// Builds a listing's rows. The subject is the node that the query is about: `other`, or else this node.
struct Rows<'a> {
    stock: &'a Stock,
    holders: Holders<'a>,
    /// This node's assignment.
    own: DiskShare,
    /// The parts that only one disk has.
    single: BTreeSet<PartName>,
    /// The node that the query is about and its assignment, unless it is this node.
    other: Option<(NodeId, DiskShare)>,
}

impl<'a> Rows<'a> {
    fn new(stock: &'a Stock, shares: &Shares, subject: Option<NodeId>) -> Self {
        let holders = shares.holders(stock);
        let own = shares.own(stock);
        let other = subject.filter(|subject| Some(*subject) != stock.node).map(|node| {
            let offer = holders.copies.others.get(&node).and_then(Option::as_ref);
            let trunk = offer.and_then(|offer| offer.trunk).unwrap_or(stored_precision(&stock.manifest));
            (node, shares.assigned(stock, node, trunk))
        });
        let census = stock.running.as_ref().map(|running| running.view.census()).unwrap_or_default();
        let id = stock.encoder().map_or(stock.model, |entry| census_id(entry));
        let single = census.plan.models.get(&id).into_iter().flat_map(|plan| &plan.single);
        Self { stock, holders, own, other, single: single.map(|(part, _)| part.clone()).collect() }
    }

    fn subject_wants(&self, part: &ModelPart<'_>, slice: Slice) -> bool {
        self.other.as_ref().map_or(&self.own, |(_, assigned)| assigned).has(part, slice)
    }

    fn subject_has(&self, part: &ModelPart<'_>, slice: Slice) -> bool {
        match &self.other {
            Some((node, _)) => self.holders.of(part, slice).contains(node),
            None => part.blobs.iter().any(|(one, blob)| *one == slice && self.stock.blobs.has(&blob.id)),
        }
    }

    fn row(&self, part: &ModelPart<'_>, slice: Slice) -> SliceRow {
        let blobs = &self.stock.blobs;
        let blob = part.blob(slice).expect("a slice of this part");
        let cloud = self.stock.source_of(part, slice).filter(|_| self.stock.running.is_some());
        let way = self.holders.way(part, slice, cloud.is_some(), |blob| blobs.has(&blob.id));
        let here = way == Way::Here;
        let names = |nodes: &[NodeId]| nodes.iter().map(|&node| name(self.stock, node)).collect();
        let other_ids: Vec<_> = self.holders.of(part, slice).into_iter().collect();
        let from_ids: Vec<_> = way.sources().collect();
        SliceRow {
            part: part.name.to_string(),
            slice: if matches!(part.name, PartName::File(_)) { "file" } else { slice_name(slice) }.into(),
            bytes: blob.bytes,
            blob: blob.id,
            wanted: self.own.has(part, slice),
            here,
            verified_ms: blobs.verified_ms(&blob.id).filter(|_| here),
            others: names(&other_ids),
            fetch_bytes: way.fetched_bytes(part, slice),
            from: match &way {
                Way::Cloud => cloud.cloned().into_iter().collect(),
                _ => names(&from_ids),
            },
            other_ids,
            from_ids,
            single_copy: self.single.contains(&part.name),
            rung: self.stock.rung(&part.name, slice).map(|rung| rung.name.clone()),
            pending: blob.is_pending(),
        }
    }
}

/// Slices of one kind with the same status, shown as one row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Group {
    /// The count and kind of the parts, such as `1 trunk part` or `64 experts`.
    pub what: String,
    /// The combined row, with summed lengths and the oldest verification time.
    pub row: SliceRow,
}

impl Listing {
    /// Groups the files, trunk parts and experts that have the same holders.
    pub(crate) fn groups(&self) -> Vec<Group> {
        let mut groups: Vec<Group> = Vec::new();
        // For each key, the index of its group and its number of rows.
        let mut found = BTreeMap::new();
        for row in &self.slices {
            let kind = match (row.slice.as_str(), row.part.parse::<coel_store::ExpertId>()) {
                ("file", _) => "file",
                (_, Ok(_)) => "expert",
                _ if row.part == EncoderEntry::PART => "encoder",
                (_, Err(_)) => "trunk part",
            };
            let needs_download = row.fetch_bytes.map(|bytes| bytes > 0);
            let key = (kind, &row.slice, row.wanted, row.here, &row.others, needs_download, &row.from);
            let (at, count) = found.entry(key).or_insert((groups.len(), 0));
            *count += 1;
            if *count == 1 {
                groups.push(Group { what: format!("1 {kind}"), row: row.clone() });
                continue;
            }
            let Group { what, row: sum } = &mut groups[*at];
            *what = format!("{count} {kind}s");
            sum.bytes += row.bytes;
            sum.fetch_bytes = sum.fetch_bytes.zip(row.fetch_bytes).map(|(sum, bytes)| sum + bytes);
            sum.verified_ms = sum.verified_ms.zip(row.verified_ms).map(|(one, other)| one.min(other));
        }
        groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_with_the_same_holders_are_grouped() {
        let row = |part: &str, slice: &str, here: bool, others: &[&str], verified_ms| SliceRow {
            part: part.into(),
            slice: slice.into(),
            bytes: 10,
            blob: BlobId([0; 32]),
            wanted: true,
            here,
            verified_ms,
            others: others.iter().map(ToString::to_string).collect(),
            fetch_bytes: Some(if here { 0 } else { 10 }),
            from: if here { Vec::new() } else { others.iter().map(ToString::to_string).collect() },
            other_ids: Vec::new(),
            from_ids: Vec::new(),
            single_copy: false,
            rung: None,
            pending: false,
        };
        let slices = vec![
            row("config.json", "file", true, &["b"], Some(5)),
            row("layer.0", "exact", true, &["b"], Some(5)),
            row("0.0", "exact", true, &["b"], Some(9)),
            row("0.1", "exact", false, &["b"], None),
            row("0.2", "exact", true, &["b"], Some(7)),
            row("0.3", "exact", false, &["b"], None),
            row("0.4", "exact", false, &["c"], None),
        ];
        let listing = Listing { slices, ..Listing::default() };
        let groups = listing.groups();
        let said: Vec<_> =
            groups.iter().map(|group| (group.what.as_str(), group.row.bytes, group.row.fetch_bytes)).collect();
        let expected = [
            ("1 file", 10, Some(0)),
            ("1 trunk part", 10, Some(0)),
            ("2 experts", 20, Some(0)),
            ("2 experts", 20, Some(20)),
            ("1 expert", 10, Some(10)),
        ];
        assert_eq!(said, expected);
        assert_eq!(groups[2].row.verified_ms, Some(7), "the older check");
    }
}
