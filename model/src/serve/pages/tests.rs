//! Page allocation, prefix lookup and eviction.

use std::collections::{BTreeMap, BTreeSet};

use proptest::{collection::vec, prelude::*};

use super::*;

fn table(pages: &mut Pages<()>, count: usize) -> PageTable {
    let mut table = PageTable::default();
    assert!(pages.grow(&mut table, count));
    table
}

#[test]
fn a_table_grows_by_whole_pages_or_not_at_all() {
    let mut pages = Pages::<()>::for_tokens(100, 32);
    assert_eq!((pages.total(), pages.available(), pages_for(33, 32)), (4, 4, 2));
    let (mut first, mut second) = (table(&mut pages, 2), table(&mut pages, 1));
    assert_eq!((first.pages(), second.pages(), pages.used()), (&[0, 1][..], &[2][..], 3));
    assert!(!pages.grow(&mut second, 3) && pages.grow(&mut second, 2) && pages.grow(&mut second, 1));
    assert_eq!((second.pages(), pages.available()), (&[2, 3][..], 0));
    pages.cut(&mut first, 1);
    assert_eq!((first.pages(), pages.available()), (&[0][..], 1));
}

#[test]
fn a_page_is_a_hit_only_if_its_whole_prefix_matches() {
    let mut pages = Pages::<()>::for_tokens(8, 2);
    let mut first = table(&mut pages, 2);
    pages.cache(&mut first, 0, 7, &[1, 2], ());
    pages.cache(&mut first, 1, 7, &[3, 4], ());
    pages.cut(&mut first, 0);
    assert_eq!((pages.used(), pages.unused(), pages.available()), (0, 2, 4));
    let mut find = |tokens: &[u32], arrangement| {
        let mut found = pages.find(tokens, |_| arrangement, |()| {});
        let count = found.pages().len();
        pages.cut(&mut found, 0);
        count
    };
    assert_eq!((find(&[1, 2, 3, 4, 5], 7), find(&[1, 2, 3], 7), find(&[1, 2, 4, 3], 7)), (2, 1, 1));
    assert_eq!((find(&[3, 4], 7), find(&[1], 7), find(&[1, 2], 8)), (0, 0, 0));
}

#[test]
fn eviction_is_lru_and_takes_later_pages_first() {
    let mut pages = Pages::<()>::for_tokens(8, 2);
    for token in [1, 5] {
        let mut table = table(&mut pages, 2);
        pages.cache(&mut table, 0, 0, &[token; 2], ());
        pages.cache(&mut table, 1, 0, &[9; 2], ());
        pages.cut(&mut table, 0);
    }
    // Reuse the first sequence, which makes it the most recently used.
    let mut again = pages.find(&[1, 1, 9, 9], |_| 0, |()| {});
    pages.cut(&mut again, 0);
    let mut left = |count| {
        let mut taken = table(&mut pages, count);
        let found = [1, 5].map(|token| {
            let mut found = pages.find(&[token, token, 9, 9], |_| 0, |()| {});
            let count = found.pages().len();
            pages.cut(&mut found, 0);
            count
        });
        pages.cut(&mut taken, 0);
        found
    };
    assert_eq!([left(1), left(2)], [[2, 1], [1, 1]]);
}

#[test]
fn identical_pages_are_deduplicated() {
    let mut pages = Pages::<()>::for_tokens(6, 2);
    let (mut first, mut second) = (table(&mut pages, 1), table(&mut pages, 2));
    pages.cache(&mut first, 0, 0, &[1, 2], ());
    pages.cache(&mut second, 0, 0, &[1, 2], ());
    assert_eq!((first.pages()[0], pages.used()), (second.pages()[0], 2));
    pages.cache(&mut second, 1, 0, &[3, 4], ());
    pages.cut(&mut first, 0);
    assert_eq!((pages.used(), pages.unused()), (2, 0), "the second table still holds both pages");
}

proptest! {
    /// Random operations never leak or duplicate a page, or give it two writers.
    #[test]
    fn pages_are_conserved(total in 1usize..40, moves in vec((0usize..4, 0usize..8, 0usize..9, 0u32..3), 1..120)) {
        let mut pages = Pages::<()>::for_tokens(total, 1);
        // Each table, with the tokens of its cached pages.
        let mut tables: Vec<(PageTable, Vec<u32>)> = (0..8).map(|_| Default::default()).collect();
        for (action, which, count, token) in moves {
            let (table, tokens) = &mut tables[which];
            let available = pages.available();
            match action {
                0 => {
                    let missing = count.saturating_sub(table.pages().len());
                    prop_assert_eq!(pages.grow(table, count), missing <= available);
                }
                1 if tokens.len() < table.pages().len() => {
                    pages.cache(table, tokens.len(), 0, &[token], ());
                    tokens.push(token);
                }
                1 | 2 => {
                    pages.cut(table, count);
                    tokens.truncate(count);
                }
                _ => {
                    let wanted: Vec<u32> = (0..count as u32).map(|index| index * token % 3).collect();
                    pages.cut(table, 0);
                    *table = pages.find(&wanted, |_| 0, |()| {});
                    *tokens = wanted[..table.pages().len()].to_vec();
                }
            }
            let mut contents = BTreeMap::<u32, BTreeSet<Option<&[u32]>>>::new();
            for (table, tokens) in &tables {
                let distinct: BTreeSet<_> = table.pages().iter().collect();
                prop_assert_eq!(distinct.len(), table.pages().len());
                for (index, page) in table.pages().iter().enumerate() {
                    let holds = tokens.get(..=index);
                    prop_assert!(
                        contents.entry(*page).or_default().insert(holds) || holds.is_some(),
                        "a writable page is shared by two tables"
                    );
                }
            }
            prop_assert!(
                contents.values().all(|holds| holds.len() == 1),
                "tables that share a page agree on its contents"
            );
            prop_assert_eq!((pages.used(), pages.available()), (contents.len(), total - contents.len()));
        }
    }
}
