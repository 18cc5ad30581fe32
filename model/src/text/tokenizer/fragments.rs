//! Tells whether a text could be a part of a control token's name, in logarithmic time: vocabularies have up to
//! thousands of names, and a request may have thousands of strings.

#[derive(Debug, Clone)]
pub(super) struct Fragments {
    /// Sorted.
    names: Vec<String>,
    /// The proper suffixes of the names as (name, start), sorted by their bytes.
    suffixes: Vec<(usize, usize)>,
    longest: usize,
}

impl Fragments {
    pub fn new(mut names: Vec<String>) -> Self {
        names.sort_unstable();
        let starts = |(index, name): (usize, &String)| (1..name.len()).map(move |start| (index, start));
        let mut suffixes: Vec<_> = names.iter().enumerate().flat_map(starts).collect();
        let bytes = |&(name, start): &(usize, usize)| &names[name].as_bytes()[start..];
        suffixes.sort_unstable_by_key(bytes);
        suffixes.dedup_by(|a, b| bytes(a) == bytes(b));
        Self { longest: names.iter().map(String::len).max().unwrap_or(0), names, suffixes }
    }

    pub fn into_names(self) -> Vec<String> {
        self.names
    }

    /// Whether `text` starts with a proper suffix of a name, or is a substring of a name.
    pub fn may_continue_a_name(&self, text: &str) -> bool {
        let text = text.as_bytes();
        let is_suffix = |head: &[u8]| self.suffix_from(head) == Some(head);
        let name = self.names.get(self.names.partition_point(|name| name.as_bytes() < text)).map(String::as_bytes);
        let is_inside = [name, self.suffix_from(text)].into_iter().flatten().any(|found| found.starts_with(text));
        if is_inside && !text.is_empty() {
            return true;
        }
        (1..=text.len().min(self.longest)).any(|length| is_suffix(&text[..length]))
    }

    /// Whether `text` ends with a proper prefix of a name.
    pub fn may_begin_a_name(&self, text: &str) -> bool {
        (1..=text.len().min(self.longest)).any(|length| {
            let tail = &text.as_bytes()[text.len() - length..];
            let next = self.names.get(self.names.partition_point(|name| name.as_bytes() <= tail));
            next.is_some_and(|name| name.as_bytes().starts_with(tail))
        })
    }

    /// The first suffix that is not less than `text`.
    fn suffix_from(&self, text: &[u8]) -> Option<&[u8]> {
        let bytes = |&(name, start): &(usize, usize)| &self.names[name].as_bytes()[start..];
        self.suffixes.get(self.suffixes.partition_point(|suffix| bytes(suffix) < text)).map(bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_index_agrees_with_a_search_of_every_name(
            names in prop::collection::vec("[abé]{2,5}", 0..4),
            text in "[abéc]{0,6}",
        ) {
            let (fragments, bytes) = (Fragments::new(names.clone()), text.as_bytes());
            let halves = || names.iter().flat_map(|name| (1..name.len()).map(|at| name.as_bytes().split_at(at)));
            let is_inside = !text.is_empty() && names.iter().any(|name| name.contains(&text));
            let continues = is_inside || halves().any(|(_, end)| bytes.starts_with(end));
            prop_assert_eq!(fragments.may_continue_a_name(&text), continues);
            prop_assert_eq!(fragments.may_begin_a_name(&text), halves().any(|(start, _)| bytes.ends_with(start)));
        }
    }
}
