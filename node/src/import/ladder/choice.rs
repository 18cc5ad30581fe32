//! Chooses the quantizations of a repository that become rungs. Pure. Files are passed smallest first, and results are
//! indices into them.

use std::collections::BTreeSet;

/// Minimum size ratio between neighboring rungs.
const STEP_MIN: f64 = 1.1;
/// Upper limit of the middle rung's target size, as a multiple of the memory. At this size most experts fit at the
/// middle rung, and the rest stay at the lowest.
const MIDDLE_OVER_MEMORY: f64 = 1.1;
/// The share of the memory that the lowest rung may fill. The rest is for upgrading the trunk and popular experts.
const LOWEST_SHARE: f64 = 0.85;

#[derive(Debug, Clone, Copy)]
pub(super) struct Offered<'a> {
    pub tag: &'a str,
    pub bytes: u64,
}

impl Offered<'_> {
    /// The nominal bits of a supported quantization type, and a factor for its quality per byte. The bits are 0 for a
    /// type of last resort.
    fn kind(&self) -> Option<(u32, f64)> {
        let tag = self.tag.to_ascii_uppercase();
        // For example, `UD-Q4_K_XL` has the family `Q`, 4 bits, and the rest `_K_XL`.
        let (family, rest) = tag.trim_start_matches("UD-").split_once(|c: char| c.is_ascii_digit())?;
        let bits = tag.chars().find_map(|c| c.to_digit(10))?;
        let merit = match (family, bits, rest) {
            ("Q", 8, "_0") | ("Q", 2..=6, "_K" | "_K_M" | "_K_XL") => 1.0,
            ("Q", 2..=6, "_K_S" | "_K_L") | ("IQ", 1..=4, "_XXS" | "_XS" | "_S" | "_M" | "_NL") => 0.93,
            ("Q", 4 | 5, "_0" | "_1") | ("MXFP", 4, "" | "_MOE") => 0.85,
            // Binary and ternary types suit only models trained for them, and NVFP4 comes from a separate checkpoint.
            ("Q" | "TQ", 1 | 2, "_0") | ("NVFP", 4, "" | "_MOE") => return Some((0, 0.5)),
            _ => return None,
        };
        Some((bits, merit))
    }

    fn is_well_below(&self, other: &Self) -> bool {
        self.bytes as f64 * STEP_MIN <= other.bytes as f64
    }
}

/// The mesh's memory for weights.
#[derive(Debug, Clone, Copy)]
pub(super) struct Memory {
    pub total_bytes: u64,
    /// The memory that remains in a partial outage: either the largest node alone, or all nodes except the largest,
    /// whichever has more.
    pub reduced_bytes: u64,
}

impl Memory {
    /// Subtracts a model's non-weight overhead from the nodes' budgets.
    pub fn new(budgets: &[u64], overhead_bytes: u64) -> Self {
        let total = budgets.iter().fold(0u64, |sum, bytes| sum.saturating_add(*bytes));
        let largest = budgets.iter().copied().max().unwrap_or(0);
        let reduced = largest.max(total - largest);
        Self {
            total_bytes: total.saturating_sub(overhead_bytes),
            reduced_bytes: reduced.saturating_sub(overhead_bytes),
        }
    }

    /// Scales the memory up to account for n-gram tables, which stay on disk. They are assumed to take the same
    /// fraction of every file.
    pub fn with_tables(self, table_bytes: u64, file_bytes: u64) -> Self {
        let ratio = table_bytes as f64 / (file_bytes - table_bytes) as f64;
        let raised = |bytes: u64| bytes.saturating_add((bytes as f64 * ratio) as u64);
        Self { total_bytes: raised(self.total_bytes), reduced_bytes: raised(self.reduced_bytes) }
    }
}

/// The supported file with the highest `score`, weighted by its quality per byte. `score` gets the file and its nominal
/// bits.
fn best(files: &[Offered], score: impl Fn(&Offered, u32) -> Option<f64>) -> Option<usize> {
    let scored = files.iter().enumerate().filter_map(|(index, file)| {
        let (bits, merit) = file.kind()?;
        Some((index, score(file, bits)? * merit))
    });
    scored.max_by(|(_, a), (_, b)| a.total_cmp(b)).map(|(index, _)| index)
}

/// The lowest rung for this memory; `None` if no file fits. One-bit files are the last resort.
pub(super) fn lowest(files: &[Offered], memory: Memory) -> Option<usize> {
    let is_safe = |file: &Offered| file.bytes as f64 <= memory.reduced_bytes as f64 * LOWEST_SHARE;
    let fits = |file: &Offered| file.bytes <= memory.total_bytes;
    let largest_safe =
        best(files, |file, bits| ((2..=4).contains(&bits) && is_safe(file)).then_some(file.bytes as f64));
    let smallest_multi_bit = || best(files, |file, bits| (bits >= 2 && fits(file)).then(|| 1.0 / file.bytes as f64));
    let largest_fitting = || best(files, |file, _| fits(file).then_some(file.bytes as f64));
    largest_safe.or_else(smallest_multi_bit).or_else(largest_fitting)
}

/// Among the files between the lowest and the highest of `rungs`, the one nearest to a target size. The target is the
/// geometric mean of those two rungs' sizes, capped at `bytes_max`.
fn middle(files: &[Offered], rungs: &BTreeSet<usize>, bytes_max: f64) -> Option<usize> {
    let low = files[*rungs.first()?];
    let high = files[*rungs.last()?];
    let target = (low.bytes as f64 * high.bytes as f64).sqrt().min(bytes_max).max(low.bytes as f64);
    best(files, |file, bits| {
        let ratio = file.bytes as f64 / target;
        let is_last_resort = bits == 0;
        let is_between = low.is_well_below(file) && file.is_well_below(&high);
        (is_between && !is_last_resort).then(|| ratio.min(1.0 / ratio))
    })
}

/// Adds the first and the last file to `rungs`, and a middle one if there are still fewer than `slots` rungs.
pub(super) fn of_range(files: &[Offered], mut rungs: BTreeSet<usize>, slots: usize) -> BTreeSet<usize> {
    if !files.is_empty() {
        rungs.extend([0, files.len() - 1]);
    }
    if rungs.len() < slots {
        rungs.extend(middle(files, &rungs, f64::INFINITY));
    }
    rungs
}

/// Adds the rungs that suit the memory to `rungs`, up to a total of `slots`. The top rung does not depend on the
/// memory, because its ranges are downloaded only when used, and more nodes may join later.
pub(super) fn of_memory(
    files: &[Offered],
    mut rungs: BTreeSet<usize>,
    slots: usize,
    memory: Memory,
) -> BTreeSet<usize> {
    let mut readable = (0..files.len()).filter(|index| files[*index].kind().is_some());
    let low = lowest(files, memory).or_else(|| readable.clone().next());
    if rungs.len() < slots
        && let Some(low) = low
        && rungs.first().is_none_or(|first| files[low].is_well_below(&files[*first]))
    {
        rungs.insert(low);
    }
    if rungs.len() < slots
        && let Some(high) = readable.next_back()
        && rungs.last().is_none_or(|last| files[*last].is_well_below(&files[high]))
    {
        rungs.insert(high);
    }
    if rungs.len() < slots {
        let bytes_max = memory.total_bytes as f64 * MIDDLE_OVER_MEMORY;
        rungs.extend(middle(files, &rungs, bytes_max));
    }
    rungs
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files() -> Vec<Offered<'static>> {
        let tags = "TQ1_0 UD-IQ1_S IQ2_XXS Q2_K Q3_K_M IQ4_XS Q4_0 Q4_K_M Q4_0_8_8 Q4_1 Q5_K_M Q6_K Q8_0 BF16";
        let sizes = [70, 80, 100, 113, 147, 164, 174, 186, 191, 192, 217, 251, 325, 611];
        tags.split(' ').zip(sizes).map(|(tag, bytes)| Offered { tag, bytes }).collect()
    }

    fn tags(files: &[Offered], rungs: BTreeSet<usize>) -> String {
        Vec::from_iter(rungs.into_iter().map(|index| files[index].tag)).join(" ")
    }

    #[test]
    fn range_gets_a_middle_rung_unless_it_has_one() {
        let all = files();
        let range = |files: &[Offered], kept: &[usize], slots| {
            tags(files, of_range(files, kept.iter().copied().collect(), slots))
        };
        assert_eq!(range(&all[3..13], &[], 3), "Q2_K Q4_K_M Q8_0");
        assert_eq!(range(&all[3..13], &[8], 3), "Q2_K Q6_K Q8_0");
        assert_eq!(range(&all[3..13], &[], 2), "Q2_K Q8_0");
        assert_eq!(range(&all[5..8], &[], 3), "IQ4_XS Q4_K_M");
        assert_eq!(range(&all[7..], &[], 3), "Q4_K_M Q8_0 BF16");
    }

    #[test]
    fn auto_picks_a_lowest_rung_that_fits_without_the_smaller_node() {
        let files = files();
        let auto = |budgets: &[u64], kept: &[usize]| {
            tags(&files, of_memory(&files, kept.iter().copied().collect(), 3, Memory::new(budgets, 10)))
        };
        assert_eq!(auto(&[160, 80], &[]), "Q2_K Q4_K_M Q8_0");
        assert_eq!(auto(&[1000], &[]), "Q4_K_M Q6_K Q8_0");
        assert_eq!(auto(&[70, 70], &[]), "IQ2_XXS Q3_K_M Q8_0");
        assert_eq!(auto(&[95], &[]), "UD-IQ1_S IQ2_XXS Q8_0");
        assert_eq!(auto(&[160], &[10]), "Q2_K Q5_K_M Q8_0");
        assert_eq!(auto(&[95], &[3, 7, 12]), "Q2_K Q4_K_M Q8_0");
        assert_eq!(lowest(&files, Memory::new(&[85], 10)), Some(0));
        assert_eq!(lowest(&files, Memory::new(&[75], 10)), None);
        assert_eq!(lowest(&files, Memory::new(&[85], 10).with_tables(30, 100)), Some(2));
    }
}
