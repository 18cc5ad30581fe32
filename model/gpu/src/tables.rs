//! Builds the matrix descriptors and work plans that the matmul kernels read (see `device::product`).
//!
//! A [`Table`] gives each matrix's location and the launch that computes it, and a [`plan`] assigns rows to experts.
//! One launch covers all matrices of one form and decoder in as many slabs as it can bind, so a layer's experts usually
//! need a single launch. The division of work changes no result. Nothing here touches the device.

use std::ops::Range;

use coel_weights::slices::GROUP;

use crate::{
    device::product::{
        AT, BIAS, BLOCK_BYTES, BLOCK_GROUPS, COLUMNS, ENCODING, ENTRY, FIRST, GLOBAL_SCALE, HEAD, HEADS, LAUNCH, NONE,
        OFFSET, OUTPUTS, OWN_BIAS, REFINE_AT, SCALE_COLUMNS, SCALE_ROWS, SCALES_AT, SKIPPED, SLAB, UNIT_HEAD, WIDTH,
    },
    device::specialized::{Common, Decoder},
    matrix::{Form, GpuMatrix, MatrixPart},
};

/// The source of a matrix's bias.
#[derive(Clone, Copy)]
pub(crate) enum Bias<'a> {
    None,
    /// These values, which are copied into the table.
    Given(&'a [f32]),
    /// The bias that is stored with the matrix, if it has one.
    Own,
}

/// A matrix in a table.
pub(crate) struct Entry<'a> {
    pub(crate) matrix: &'a GpuMatrix,
    pub(crate) bias: Bias<'a>,
    /// Offset of its outputs, in multiples of the matmul's stride.
    pub(crate) offset: usize,
    /// The number of per-head matrices stacked in its rows. Each reads its own input.
    pub(crate) heads: usize,
}

impl Entry<'_> {
    /// Splits the rows at part and head boundaries, and yields each range with its part and head.
    fn pieces(&self) -> impl Iterator<Item = (&MatrixPart, usize, Range<usize>)> {
        let Self { matrix, heads, .. } = *self;
        // A sliced matrix cannot be split into heads, because its entries cannot skip rows.
        assert!(matrix.rows.is_multiple_of(heads) && (heads == 1 || !matches!(matrix.form, Form::Sliced { .. })));
        let head_rows = matrix.rows / heads;
        matrix.parts.iter().flat_map(move |part| {
            let part_end = part.first + part.rows;
            let part_heads = part.first / head_rows..part_end.div_ceil(head_rows);
            part_heads.map(move |head| {
                let start = part.first.max(head * head_rows);
                let end = part_end.min((head + 1) * head_rows);
                (part, head, start..end)
            })
        })
    }
}

/// How a device divides a matmul into launches.
#[derive(Clone, Copy)]
pub(crate) struct Division {
    /// The most slabs that one launch binds.
    pub(crate) slabs_max: usize,
    /// Whether each [`Common`] block type has launches of its own.
    pub(crate) specializes: bool,
}

impl Division {
    fn decoder(self, matrix: &GpuMatrix) -> Decoder {
        match Common::of(matrix.blocks().code) {
            Some(common) if self.specializes && matrix.form == Form::Packed => Decoder::Specialized(common),
            _ => Decoder::Portable,
        }
    }
}

/// One kernel launch of a matmul.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Launch {
    pub(crate) form: Form,
    /// The best decoder for its block types. The portable one can always take its place.
    pub(crate) decoder: Decoder,
    pub(crate) slabs: Vec<usize>,
    /// The output count of its largest part.
    pub(crate) outputs: usize,
    /// The most columns of its parts.
    pub(crate) columns: usize,
}

/// The descriptors of one matmul's matrices. `W` is a host vector before upload and a device buffer after it.
#[derive(Debug)]
pub(crate) struct Table<W> {
    pub(crate) words: W,
    /// Entries per expert.
    pub(crate) parts: usize,
    pub(crate) launches: Vec<Launch>,
    /// Whether each expert that is present has two matrices of block types, in one piece each and in the same launch.
    pub(crate) is_paired: bool,
    /// Whether one kernel can run the first two launches for single rows. See [`Table::join_launches`].
    pub(crate) is_joined: bool,
}

impl<W> Table<W> {
    pub(crate) fn reads_int8(&self) -> bool {
        self.launches.iter().any(|launch| launch.form.reads_int8())
    }
}

impl Table<Vec<u32>> {
    /// Builds the table of `experts`. An absent expert has no entries.
    pub(crate) fn new(experts: &[Vec<Entry<'_>>], division: Division) -> Self {
        let piece_count = |entries: &Vec<Entry<'_>>| entries.iter().map(|entry| entry.pieces().count()).sum::<usize>();
        let parts = experts.iter().map(piece_count).max().unwrap_or(0).max(1);
        let mut words = vec![NONE; experts.len() * parts * ENTRY];
        let mut launches = Vec::new();
        for (expert, entries) in experts.iter().enumerate() {
            let mut at = expert * parts * ENTRY;
            for entry in entries {
                let Entry { matrix, bias, offset, heads } = entry;
                let decoder = division.decoder(matrix);
                // A given bias is appended after all entries.
                let mut bias_at = NONE as usize;
                if let Bias::Given(values) = bias {
                    bias_at = words.len();
                    words.extend(values.iter().map(|value| value.to_bits()));
                }
                for (part, head, rows) in entry.pieces() {
                    let (launch, slab) =
                        bind(&mut launches, matrix.form, decoder, part.place.slab(), division.slabs_max);
                    launches[launch].outputs = launches[launch].outputs.max(rows.len());
                    launches[launch].columns = launches[launch].columns.max(matrix.cols);
                    let own_bias = if matches!(bias, Bias::Own) { matrix.bias_at(part) } else { None };
                    let blocks = matrix.blocks();
                    let fields = [
                        (LAUNCH, launch),
                        (SLAB, slab),
                        (AT, part.place.at() as usize / 4),
                        (REFINE_AT, part.refine_at as usize / 4),
                        (COLUMNS, matrix.cols),
                        (OUTPUTS, rows.len()),
                        (FIRST, rows.start),
                        (WIDTH, matrix.rows),
                        (OFFSET, *offset),
                        (BIAS, bias_at),
                        (OWN_BIAS, own_bias.unwrap_or(NONE as usize)),
                        (HEADS, *heads),
                        (HEAD, head),
                        (SKIPPED, rows.start - part.first),
                        (ENCODING, blocks.code),
                        (BLOCK_BYTES, blocks.bytes),
                        (BLOCK_GROUPS, blocks.groups),
                        (GLOBAL_SCALE, matrix.global_scale.to_bits() as usize),
                        (SCALES_AT, part.floats_at as usize),
                        (SCALE_ROWS, blocks.scaled[0]),
                        (SCALE_COLUMNS, blocks.scaled[1]),
                    ];
                    for (field, value) in fields {
                        words[at + field] = value as u32;
                    }
                    at += ENTRY;
                }
            }
        }
        let is_pair = |(entries, words): (&Vec<Entry<'_>>, &[u32])| {
            let is_whole = |entry: &Entry<'_>| entry.matrix.form == Form::Packed && entry.pieces().count() == 1;
            entries.is_empty()
                || (entries.len() == 2 && entries.iter().all(is_whole) && words[LAUNCH] == words[ENTRY + LAUNCH])
        };
        let is_paired = parts == 2 && experts.iter().zip(words.chunks(parts * ENTRY)).all(is_pair);
        Self { words, parts, launches, is_paired, is_joined: false }
    }

    /// Gives the first two launches of a projection the same bindings, if they are specialized for two types and one launch
    /// can bind the slabs of both. Files such as Q4_K_M have two types among the matrices that read a layer's input.
    pub(crate) fn join_launches(&mut self, division: Division) {
        let [first, second, ..] = &mut self.launches[..] else { return };
        let added = second.slabs.iter().filter(|slab| !first.slabs.contains(slab));
        let slabs = Vec::from_iter(first.slabs.iter().chain(added).copied());
        let are_specialized = first.decoder.is_specialized() && second.decoder.is_specialized();
        if !are_specialized || first.decoder == second.decoder || slabs.len() > division.slabs_max {
            return;
        }
        let entries = self.words.as_chunks_mut::<ENTRY>().0.iter_mut().take(self.parts);
        for entry in entries.filter(|entry| entry[LAUNCH] == 1) {
            let slab = second.slabs[entry[SLAB] as usize];
            entry[SLAB] = slabs.iter().position(|bound| *bound == slab).expect("all slabs are bound") as u32;
        }
        first.slabs.clone_from(&slabs);
        second.slabs = slabs;
        self.is_joined = true;
    }

    /// The same table with `words` as its storage.
    pub(crate) fn at<W>(self, words: W) -> Table<W> {
        Table {
            words,
            parts: self.parts,
            launches: self.launches,
            is_paired: self.is_paired,
            is_joined: self.is_joined,
        }
    }
}

/// Assigns a matrix to a launch. Returns the launch index, and the slab's index among that launch's bindings.
fn bind(launches: &mut Vec<Launch>, form: Form, decoder: Decoder, slab: usize, slabs_max: usize) -> (usize, usize) {
    let is_alike = |launch: &Launch| launch.form == form && launch.decoder == decoder;
    // Only the last such launch can have free bindings, so a slab that an earlier launch binds is found first.
    for (index, launch) in launches.iter_mut().enumerate().filter(|(_, launch)| is_alike(launch)) {
        if !launch.slabs.contains(&slab) && launch.slabs.len() < slabs_max {
            launch.slabs.push(slab);
        }
        if let Some(place) = launch.slabs.iter().position(|bound| *bound == slab) {
            return (index, place);
        }
    }
    launches.push(Launch { form, decoder, slabs: vec![slab], outputs: 0, columns: 0 });
    (launches.len() - 1, 0)
}

/// Encodes (row, expert) pairs, each given as its row and its expert's width. Returns each pair's row and hidden-value
/// offset, and the total number of hidden values.
pub(crate) fn pairs(pairs: impl Iterator<Item = (u32, usize)>) -> (Vec<u32>, usize) {
    let mut words = Vec::new();
    let mut hidden = 0;
    for (row, width) in pairs {
        words.extend([row, hidden as u32]);
        hidden += width.next_multiple_of(GROUP);
    }
    (words, hidden.max(GROUP))
}

/// Builds the plan for pairs that are already sorted by expert. `counts` has the number of pairs of each expert.
///
/// A unit is its expert, its number of pairs, and `unit_rows` pair indices, of which the excess is padding. If
/// `unit_rows` is 1, a unit is only its expert.
pub(crate) fn plan(counts: impl Iterator<Item = usize>, unit_rows: usize) -> Vec<u32> {
    let mut words = Vec::new();
    let mut first = 0;
    for (count, expert) in counts.zip(0..) {
        for skipped in (0..count).step_by(unit_rows) {
            words.push(expert);
            if unit_rows > 1 {
                words.push(unit_rows.min(count - skipped) as u32);
                words.extend(((first + skipped) as u32..).take(unit_rows));
            }
        }
        first += count;
    }
    words
}

/// Words per unit of a plan.
pub(crate) fn unit_words(unit_rows: usize) -> usize {
    if unit_rows == 1 { 1 } else { UNIT_HEAD + unit_rows }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::blocks::{Q4_K, Q6_K};

    #[test]
    fn a_launch_takes_one_form_and_as_many_slabs_as_it_can_bind() {
        let [q4, q8] = [false, true].map(|refined| Form::Sliced { refined });
        let mut launches = Vec::new();
        let matrices = [(q4, 5), (q4, 7), (q8, 5), (q4, 9), (q4, 7), (q4, 1)];
        let bound = matrices.map(|(form, slab)| bind(&mut launches, form, Decoder::Portable, slab, 2));
        assert_eq!(bound, [(0, 0), (0, 1), (1, 0), (2, 0), (0, 1), (2, 1)]);
    }

    #[test]
    fn joined_launches_bind_the_same_slabs() {
        let [first, second] = [Q6_K, Q4_K].map(|encoding| Decoder::Specialized(Common::of(encoding).unwrap()));
        let launch = |decoder, slabs| Launch { form: Form::Packed, decoder, slabs, outputs: 1, columns: 256 };
        let mut words = vec![0; 3 * ENTRY];
        words[ENTRY + LAUNCH] = 1;
        words[2 * ENTRY + LAUNCH] = 1;
        words[2 * ENTRY + SLAB] = 1;
        let launches = vec![launch(first, vec![5]), launch(second, vec![7, 5])];
        let mut table = Table { words, parts: 3, launches, is_paired: false, is_joined: false };
        table.join_launches(Division { slabs_max: 1, specializes: true });
        assert!(!table.is_joined);
        table.join_launches(Division { slabs_max: 2, specializes: true });
        assert!(table.is_joined && table.launches.iter().all(|launch| launch.slabs == [5, 7]));
        assert_eq!([0, 1, 2].map(|entry| table.words[entry * ENTRY + SLAB]), [0, 1, 0]);
    }

    #[test]
    fn plan_splits_pairs_into_units_and_aligns_hidden_values() {
        assert_eq!(plan([1, 0, 1].into_iter(), 1), [0, 2]);
        assert_eq!(plan([3, 0, 1].into_iter(), 2), [0, 2, 0, 1, 0, 1, 2, 3, 2, 1, 3, 4]);
        assert_eq!(pairs([(7, 50), (2, 32)].into_iter()), (vec![7, 0, 2, 64], 96));
    }
}
