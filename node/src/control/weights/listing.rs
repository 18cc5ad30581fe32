//! Who has which slice, and what it would take to get it here.

use std::collections::{BTreeMap, BTreeSet};

use coel_store::{BlobId, NodeId, Slice};
use serde::{Deserialize, Serialize};

use super::Shares;
use super::stock::Stock;
use crate::base::system::run_blocking;
use crate::catalog::inventory::copies::{Holders, Way};
use crate::catalog::inventory::parts::{ModelPart, PartName, Selection, slice_name, stored_precision};
use crate::catalog::inventory::share::Share;
use crate::monitor::status::SingleCopy;

/// What `coel weights ls` prints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// The model's id.
    pub model: String,
    /// The node that was asked, by name.
    pub node: String,
    /// Slice by slice, in the order of the model.
    pub slices: Vec<SliceRow>,
}

/// One slice of a part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SliceRow {
    /// `config.json`, `layer.3`, `3.17`.
    pub part: String,
    /// `exact`, `base` or `refine`; `file` for a file.
    pub slice: String,
    /// Its length.
    pub bytes: u64,
    /// Its content.
    pub blob: BlobId,
    /// Whether the placement wants it on the node that was asked.
    pub wanted: bool,
    /// Whether it lies there.
    pub here: bool,
    /// When its content was last hashed there and found right, in milliseconds since 1970.
    pub verified_ms: Option<u64>,
    /// The other nodes that have it, by name.
    pub others: Vec<String>,
    /// Bytes to fetch for it: 0 where it is here or can be made here, nothing where no node has it.
    pub fetch_bytes: Option<u64>,
    /// From whom they would come.
    pub from: Vec<String>,
}

/// A [`Listing`] with a node id for each name. Nodes of earlier releases send none.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FullListing {
    model: String,
    node: String,
    #[serde(default)]
    node_id: Option<NodeId>,
    /// What tables call each member.
    #[serde(default)]
    labels: BTreeMap<NodeId, String>,
    slices: Vec<FullRow>,
    /// Of all models. A stopped node cannot tell.
    #[serde(default)]
    pub single_copies: Vec<SingleCopy>,
}

#[derive(Debug, Serialize, Deserialize)]
struct FullRow {
    #[serde(flatten)]
    row: SliceRow,
    /// In the order of `others`.
    #[serde(default)]
    other_ids: Vec<NodeId>,
    /// In the order of `from`; empty for the cloud.
    #[serde(default)]
    from_ids: Vec<NodeId>,
    /// Whether only one disk has its part at the needed precision.
    #[serde(default)]
    single_copy: bool,
    /// The type of the ladder's file that it is a range of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rung: Option<String>,
    /// Whether no node has read that range yet, so that `blob` is a placeholder.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pending: bool,
}

impl FullListing {
    /// The listing with labels in place of names, so that nodes of one name are neither confused nor grouped, and with
    /// rungs in place of slices.
    pub(crate) fn labelled(mut self) -> Listing {
        let relabel = |(node, name): (&NodeId, &mut String)| {
            self.labels.get(node).into_iter().for_each(|label| name.clone_from(label));
        };
        self.node_id.iter().zip([&mut self.node]).for_each(relabel);
        for FullRow { row, other_ids, from_ids, rung, .. } in &mut self.slices {
            rung.iter().for_each(|rung| row.slice.clone_from(rung));
            other_ids.iter().zip(&mut row.others).chain(from_ids.iter().zip(&mut row.from)).for_each(relabel);
        }
        Listing { model: self.model, node: self.node, slices: self.slices.into_iter().map(|full| full.row).collect() }
    }
}

fn name(stock: &Stock, node: NodeId) -> String {
    stock.state.members.get(&node).map_or_else(|| format!("node {node}"), |member| member.name.clone())
}

/// Lists slices of the parts that are meant: all, or those that `node` has; with `missing`, those that the node was given and lacks.
///
/// # Errors
/// In words, where the model or the mesh has nothing of that name.
pub(super) async fn list(
    stock: &Stock,
    shares: Shares,
    which: Selection,
    missing: bool,
    node: Option<&str>,
) -> Result<FullListing, String> {
    let node = node.map(|called| stock.member(called)).transpose()?;
    let stock = stock.clone();
    run_blocking(move || {
        let rows = Rows::new(&stock, &shares, node);
        let chosen = which.choose_for(&stock.manifest, &rows.own, None)?;
        let slices = chosen.iter().flat_map(|(part, _)| part.blobs.iter().map(move |(slice, _)| (part, *slice)));
        let shown = slices.filter(|(part, slice)| match (missing, node) {
            (true, _) => rows.subject_wants(part, *slice) && !rows.subject_has(part, *slice),
            (false, Some(_)) => rows.subject_has(part, *slice),
            (false, None) => true,
        });
        let slices = shown.map(|(part, slice)| rows.row(part, slice)).collect();
        let node = stock.node.map_or_else(|| stock.data.display().to_string(), |node| name(&stock, node));
        let labels = stock.state.labels().into_map();
        let single_copies = stock.running.as_ref().map(|running| SingleCopy::all(&running.view)).unwrap_or_default();
        Ok(FullListing { model: stock.model.to_string(), node, node_id: stock.node, labels, slices, single_copies })
    })
    .await
}

struct Rows<'a> {
    stock: &'a Stock,
    holders: Holders<'a>,
    own: Share,
    single: BTreeSet<PartName>,
    /// Another node than this one, if the question is about it, and what it is to hold.
    other: Option<(NodeId, Share)>,
}

impl<'a> Rows<'a> {
    fn new(stock: &'a Stock, shares: &Shares, subject: Option<NodeId>) -> Self {
        let (holders, own) = (shares.holders(stock), shares.own(stock));
        let other = subject.filter(|subject| Some(*subject) != stock.node).map(|node| {
            let offer = holders.copies.others.get(&node).and_then(Option::as_ref);
            let trunk = offer.and_then(|offer| offer.trunk).unwrap_or(stored_precision(&stock.manifest));
            (node, shares.assigned(stock, node, trunk))
        });
        let census = stock.running.as_ref().map(|running| running.view.census()).unwrap_or_default();
        let single = census.plan.models.get(&stock.model).into_iter().flat_map(|plan| &plan.single);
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

    fn row(&self, part: &ModelPart<'_>, slice: Slice) -> FullRow {
        let blobs = &self.stock.blobs;
        let blob = part.blob(slice).expect("a slice of this part");
        let cloud = self.stock.source_of(part, slice).filter(|_| self.stock.running.is_some());
        let way = self.holders.way(part, slice, cloud.is_some(), |blob| blobs.has(&blob.id));
        let here = way == Way::Here;
        let names = |nodes: &[NodeId]| nodes.iter().map(|&node| name(self.stock, node)).collect();
        let other_ids: Vec<_> = self.holders.of(part, slice).into_iter().collect();
        let from_ids: Vec<_> = way.sources().collect();
        let row = SliceRow {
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
        };
        let rung = self.stock.rung(&part.name, slice).map(|rung| rung.name.clone());
        FullRow {
            row,
            other_ids,
            from_ids,
            single_copy: self.single.contains(&part.name),
            rung,
            pending: blob.is_pending(),
        }
    }
}

/// Slices of which the same can be said, counted together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Group {
    /// `layer.3`, or `64 experts`.
    pub what: String,
    /// What can be said of them; the lengths are sums, and the time is that of the one that was verified longest ago.
    pub row: SliceRow,
}

impl Listing {
    /// The slices in groups: files, parts of the trunk and experts that the same nodes have.
    pub fn groups(&self) -> Vec<Group> {
        let mut groups: Vec<Group> = Vec::new();
        let mut found = BTreeMap::new();
        for row in &self.slices {
            let kind = match (row.slice.as_str(), row.part.parse::<coel_store::ExpertId>()) {
                ("file", _) => "file",
                (_, Ok(_)) => "expert",
                (_, Err(_)) => "trunk part",
            };
            let key = (
                kind,
                &row.slice,
                row.wanted,
                row.here,
                &row.others,
                row.fetch_bytes.map(|bytes| bytes > 0),
                &row.from,
            );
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
    fn slices_are_counted_together_where_the_same_nodes_have_them() {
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
        let listing = Listing { model: "m".into(), node: "a".into(), slices };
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
