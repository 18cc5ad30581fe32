//! Words the results of the weight tools in models, precisions and bytes. Pure.

use std::collections::BTreeMap;

use coel_placement::size::Size;
use comfy_table::Table;

use crate::cli::print;
use crate::weights::{Did, Group, Listing, Report, SliceRow, Step};

/// The precision that a slice or a rung stands for, and its place in a list.
fn precision(slice: &str) -> (u8, &str) {
    match slice {
        "base" => (0, "q4"),
        // Q8 is Q4 plus this slice.
        "refine" => (1, "q4 to q8"),
        "exact" => (2, "exact"),
        "file" => (4, "-"),
        rung => (3, rung),
    }
}

/// The bytes of a task's steps, by outcome, model and precision. Files that are not weights have neither of those two.
#[derive(Debug, Default)]
pub(super) struct Totals(BTreeMap<(Did, Option<Weights>), u64>);

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Weights {
    /// `None` if the task covers only one model.
    model: Option<String>,
    rank: u8,
    precision: String,
}

impl Totals {
    pub fn add(&mut self, step: &Step) {
        let slice = step.slice_and_rung().map(|(_, rung)| rung).or(step.slice.as_deref());
        let weights = slice.map(precision).map(|(rank, precision)| Weights {
            model: step.part.rsplit_once(": ").map(|(model, _)| model.to_owned()),
            rank,
            precision: precision.to_owned(),
        });
        *self.0.entry((step.did, weights)).or_default() += step.bytes;
    }

    /// The lines that end a task.
    pub fn lines(&self, report: &Report) -> Vec<String> {
        let details = &report.details;
        // An export may write each weight to several files, which say more than the weights do.
        let lists_files = !details.files.is_empty() && report.fault.is_none();
        let mut lines = Vec::new();
        for ((did, weights), bytes) in self.0.iter().filter(|((did, _), _)| !(lists_files && *did == Did::Written)) {
            let what = match weights {
                Some(Weights { model, precision, .. }) => {
                    format!(
                        "{} ({precision})",
                        model.as_ref().or(details.model.as_ref()).map_or("weights", String::as_str)
                    )
                }
                None => "other files".to_owned(),
            };
            let was_stored = *did == Did::Verified && details.receiver.is_some();
            let outcome = if was_stored { "already on disk" } else { did.words() };
            lines.push(format!("{what}: {} {outcome}", Size(*bytes)));
        }
        lines.extend(details.sources.iter().map(|(source, bytes)| format!("{} came from {source}", Size(*bytes))));
        if let Some(bytes) = details.resumed_bytes {
            lines.push(format!("{} came from an interrupted or a background download", Size(bytes)));
        }
        if let Some(receiver) = details.receiver.as_ref().filter(|_| report.fault.is_none() && !self.0.is_empty()) {
            lines.push(format!("{} in all, verified on {receiver}", Size(self.0.values().sum())));
        }
        if lists_files {
            lines.extend(
                details.files.iter().map(|file| format!("wrote {} ({})", file.path.display(), Size(file.bytes))),
            );
            lines.push(format!("{} in all", Size(details.files.iter().map(|file| file.bytes).sum())));
        }
        if report.did.is_empty() && report.fault.is_none() {
            lines.push("nothing to do".into());
        }
        lines
    }
}

/// The slices of each precision that have the same holders, as one row.
fn by_precision(listing: &Listing) -> Vec<Group> {
    let mut groups = listing.groups();
    groups.sort_by(|a, b| precision(&a.row.slice).cmp(&precision(&b.row.slice)));
    let mut merged: Vec<Group> = Vec::new();
    for Group { what, row } in groups {
        // Only experts are counted, because a model's number of experts is known to its users.
        let what = match what.split(' ').nth(1) {
            Some("trunk") => "trunk".to_owned(),
            Some("file" | "files") => "other files".to_owned(),
            Some("encoder") => "encoder".to_owned(),
            _ => what,
        };
        match merged.iter_mut().find(|other| is_alike(&other.row, &row)) {
            Some(Group { what: all, row: sum }) => {
                *all += &format!(", {what}");
                sum.bytes += row.bytes;
                sum.fetch_bytes = sum.fetch_bytes.zip(row.fetch_bytes).map(|(sum, bytes)| sum + bytes);
                sum.verified_ms = sum.verified_ms.zip(row.verified_ms).map(|(one, other)| one.min(other));
            }
            None => merged.push(Group { what, row }),
        }
    }
    merged
}

fn is_alike(a: &SliceRow, b: &SliceRow) -> bool {
    let is_available = |row: &SliceRow| row.fetch_bytes.is_some();
    (&a.slice, a.wanted, a.here, &a.others, &a.from) == (&b.slice, b.wanted, b.here, &b.others, &b.from)
        && is_available(a) == is_available(b)
}

/// The table of `coel weights ls`: one row per slice, or else per precision and set of holders.
pub(super) fn table(listing: &Listing, row_per_slice: bool, verbose: bool, now_ms: u64) -> Table {
    let groups = if row_per_slice {
        listing.slices.iter().map(|row| Group { what: row.part.clone(), row: row.clone() }).collect()
    } else {
        by_precision(listing)
    };
    // The columns "verified here" and "source".
    let hidden = if verbose { 0..0 } else { 4..6 };
    let rows = groups.into_iter().map(|Group { what, row }| {
        let own = row.here.then(|| listing.node.clone());
        let nodes: Vec<_> = own.into_iter().chain(row.others).collect();
        let (_, precision) = precision(&row.slice);
        let mut cells = vec![
            precision.to_owned(),
            what,
            if nodes.is_empty() { "unknown".into() } else { nodes.join(", ") },
            if row.wanted { "yes" } else { "no" }.into(),
            match (row.here, row.verified_ms) {
                (false, _) => "-".into(),
                (true, None) => "not yet".into(),
                (true, Some(at)) => ago(now_ms.saturating_sub(at)),
            },
            row.from.join(", "),
            Size(row.bytes).to_string(),
            row.fetch_bytes.map_or("-".into(), |bytes| Size(bytes).to_string()),
        ];
        cells.drain(hidden.clone());
        cells
    });
    let mut header = vec!["precision", "weights", "held by", "assigned", "verified here", "source", "size", "to fetch"];
    header.drain(hidden.clone());
    print::table(&header, header.len() - 2, rows)
}

/// The lines below the table: how much of the listed weights each node holds, and this node's disk use.
pub(super) fn disk_lines(listing: &Listing) -> Vec<String> {
    let mut held: BTreeMap<&String, u64> = BTreeMap::new();
    for row in &listing.slices {
        for node in row.others.iter().chain(row.here.then_some(&listing.node)) {
            *held.entry(node).or_default() += row.bytes;
        }
    }
    let each = Vec::from_iter(held.iter().map(|(node, bytes)| format!("{} on {node}", Size(*bytes))));
    let held = (!each.is_empty()).then(|| format!("held      {}", each.join(", ")));
    let disk = listing.disk_bytes.map(|bytes| format!("disk      {} in this node's data folder", Size(bytes)));
    held.into_iter().chain(disk).collect()
}

/// Formats an age in its largest whole unit, as in `3 h ago`.
fn ago(ms: u64) -> String {
    let seconds = ms / 1000;
    let units = [(86_400, "d"), (3600, "h"), (60, "min"), (1, "s")];
    let unit = units.into_iter().find(|(length, _)| seconds >= *length);
    unit.map_or("just now".into(), |(length, unit)| format!("{} {unit} ago", seconds / length))
}

#[cfg(test)]
mod tests {
    use coel_store::BlobId;

    use super::*;
    use crate::weights::{Details, Tally};

    #[test]
    fn times_are_shown_in_the_largest_unit() {
        let said = [0, 999, 59_000, 60_000, 7_200_000, 200_000_000].map(ago);
        assert_eq!(said, ["just now", "just now", "59 s ago", "1 min ago", "2 h ago", "2 d ago"]);
    }

    #[test]
    fn steps_add_up_by_model_and_precision() {
        let mut totals = Totals::default();
        for (part, slice) in [
            ("a: b: 0.1", Some("exact")),
            ("a: b: 0.1", Some("base")),
            ("a: b: head", Some("base")),
            ("c: 0.1", Some("base Q2_K")),
            ("c: config.json", None),
        ] {
            let slice = slice.map(str::to_owned);
            totals.add(&Step { did: Did::Verified, part: part.into(), slice, bytes: 1 << 20, note: None });
        }
        let report = Report { did: [(Did::Verified, Tally::default())].into(), ..Report::default() };
        let details = Details { sources: [("desk".into(), 3 << 20)].into(), ..Details::default() };
        let report = Report { details, ..report };
        let expected = [
            "other files: 1.0 MiB verified",
            "a: b (q4): 2.0 MiB verified",
            "a: b (exact): 1.0 MiB verified",
            "c (Q2_K): 1.0 MiB verified",
            "3.0 MiB came from desk",
        ];
        assert_eq!(totals.lines(&report), expected);
    }

    #[test]
    fn a_transfer_accounts_for_every_byte_and_names_the_receiver() {
        let mut totals = Totals::default();
        let mut report = Report::default();
        for (did, bytes) in [(Did::Verified, 20 << 20), (Did::Fetched, 10 << 20)] {
            totals.add(&Step { did, part: "0.1".into(), slice: Some("exact".into()), bytes, note: None });
            report.did.insert(did, Tally { blobs: 1, bytes });
        }
        let mut details = Details { model: Some("m".into()), receiver: Some("laptop".into()), ..Details::default() };
        details.add_sources(&[("desk".into(), 7 << 20)].into());
        details.count_resumed(&report);
        report.details = details;
        let expected = [
            "m (exact): 20.0 MiB already on disk",
            "m (exact): 10.0 MiB fetched",
            "7.0 MiB came from desk",
            "3.0 MiB came from an interrupted or a background download",
            "30.0 MiB in all, verified on laptop",
        ];
        assert_eq!(totals.lines(&report), expected);

        report.fault = Some("desk is down".into());
        assert_eq!(totals.lines(&report), expected[..4]);
    }

    #[test]
    fn a_listing_has_a_row_for_each_precision_and_set_of_holders() {
        let row = |(part, slice, here): (&str, &str, bool)| SliceRow {
            part: part.into(),
            slice: slice.into(),
            bytes: 10,
            blob: BlobId([0; 32]),
            wanted: true,
            here,
            verified_ms: None,
            others: Vec::new(),
            fetch_bytes: here.then_some(0),
            from: Vec::new(),
            other_ids: Vec::new(),
            from_ids: Vec::new(),
            single_copy: false,
            rung: None,
            pending: false,
        };
        let slices = [
            ("config.json", "file", true),
            ("head", "exact", true),
            ("head", "base", true),
            ("0.0", "exact", true),
            ("0.1", "exact", false),
            ("0.2", "exact", true),
        ];
        let mut listing = Listing { node: "desk".into(), slices: slices.map(row).into(), ..Listing::default() };
        let rows = by_precision(&listing);
        let said = Vec::from_iter(rows.iter().map(|it| format!("{} {} {}", it.row.slice, it.what, it.row.bytes)));
        assert_eq!(said, ["base trunk 10", "exact trunk, 2 experts 30", "exact 1 expert 10", "file other files 10"]);

        listing.slices[4].others.push("laptop".into());
        listing.disk_bytes = Some(1 << 20);
        let held = format!("held      {} on desk, {} on laptop", Size(50), Size(10));
        assert_eq!(disk_lines(&listing), [held.as_str(), "disk      1.0 MiB in this node's data folder"]);
    }
}
