use std::assert_matches;
use std::fs::{self, File};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use super::budget::{Cost, DAY_MS, Item, Wear, victims};
use super::cache::now_ms;
use super::format::Record;
use super::index::Indexed;
use super::*;
use crate::serve::requests::Turns;
use crate::serve::retention::Forks;

const MODEL: [u8; 32] = [7; 32];
const TRACKS: [Track; 2] = [Track { layer: 3, identity: [1; 32] }, Track { layer: 4, identity: [2; 32] }];
/// The cost of each entry that [`store`] writes.
const BLOCK: u64 = 4096;

fn open(dir: &Path, blocks: u64) -> (PromptCache, ModelCache) {
    let cache = PromptCache::open(dir, blocks * BLOCK, Box::new(|| u64::MAX));
    (cache.clone(), cache.model(MODEL))
}

/// The first `pages` of a chat that repeats one token.
fn prefix(chat: u32, pages: usize) -> Prefix {
    (0..pages).fold(Prefix::EMPTY, |prefix, _| prefix.then(&[chat; 32]))
}

fn entry(cache: &ModelCache, chat: u32, page: usize) -> Entry {
    let (start, end) = (prefix(chat, page), prefix(chat, page + 1));
    let forks = Forks { prompt_end: end.tokens(), ..Forks::default() };
    Entry {
        kind: Kind::Pages,
        start,
        end,
        needs_state: false,
        forks,
        generation: cache.generation(),
        used_ms: now_ms(),
    }
}

fn rows(track: &Track) -> Vec<u8> {
    format!("the rows of layer {}", track.layer).into_bytes()
}

fn store(cache: &ModelCache, chat: u32, mut pages: Range<usize>) -> Result<(), Refusal> {
    pages.try_for_each(|page| {
        let mut draft = cache.begin(entry(cache, chat, page), &TRACKS, 100)?;
        TRACKS.iter().try_for_each(|track| draft.push(rows(track)))?;
        draft.commit()
    })
}

/// The number of a chat's pages that can be restored. Any record that is returned must be right.
fn restored(cache: &ModelCache, chat: u32) -> usize {
    let has = |pages: usize, track: &Track| {
        cache.read(Kind::Pages, &prefix(chat, pages), track).inspect(|read| assert_eq!(*read, rows(track))).is_some()
    };
    (1..99).take_while(|&pages| TRACKS.iter().all(|track| has(pages, track))).count()
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let inside = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().map(|found| found.unwrap().path());
    inside(dir.to_owned()).flat_map(inside).collect()
}

#[test]
fn a_record_survives_a_restart_and_is_found_only_at_its_whole_address() {
    let dir = tempfile::tempdir().unwrap();
    store(&open(dir.path(), 9).1, 1, 0..2).unwrap();
    let ((all, cache), end, track) = (open(dir.path(), 9), prefix(1, 2), TRACKS[0]);
    assert_eq!(restored(&cache, 1), 2);
    assert_eq!(cache.find(Kind::Pages, &end, &track).map(|found| (found.start, found.bytes)), Some((32, 19)));
    let misses = [
        cache.find(Kind::State, &end, &track),
        cache.find(Kind::Pages, &prefix(2, 1).then(&[1; 32]), &track),
        cache.find(Kind::Pages, &end, &Track { layer: 4, ..track }),
        cache.find(Kind::Pages, &end, &Track { identity: [2; 32], ..track }),
        all.model([8; 32]).find(Kind::Pages, &end, &track),
    ];
    assert_eq!(misses, [None; 5]);
}

#[test]
fn files_are_private_and_hold_neither_tokens_nor_plaintext() {
    let (dir, token) = (tempfile::tempdir().unwrap(), 0x1234_5678_u32);
    let (root, mut written) = (dir.path().join("cache"), Vec::new());
    for _ in 0..2 {
        store(&open(&root, 9).1, token, 0..1).unwrap();
        written.extend(files(&root).iter().map(|path| fs::read(path).unwrap()));
    }
    assert!(written.len() == 2 && written[0] != written[1], "each write has its own nonces");
    assert!(!written[0].windows(4).any(|bytes| bytes == b"rows" || bytes == token.to_le_bytes()));
    assert!(files(&root)[0].ancestors().take(3).all(|path| coel_os::access::is_private(path).unwrap()));
    assert!(fuzz(&written[0]));
}

#[test]
fn every_changed_byte_and_every_truncation_is_a_miss() {
    let dir = tempfile::tempdir().unwrap();
    store(&open(dir.path(), 9).1, 1, 0..1).unwrap();
    let path = files(dir.path()).remove(0);
    let intact = fs::read(&path).unwrap();
    for at in 0..intact.len() {
        let mut flipped = intact.clone();
        flipped[at] ^= 1;
        for damaged in [&flipped[..], &intact[..at]] {
            fs::write(&path, damaged).unwrap();
            let (all, cache) = open(dir.path(), 9);
            assert_eq!((restored(&cache, 1), all.bytes(), path.exists()), (0, 0, false), "at byte {at}");
        }
    }
}

#[test]
fn the_cache_recovers_from_swapped_files_and_a_deleted_folder() {
    let dir = tempfile::tempdir().unwrap();
    let (all, cache) = open(dir.path(), 9);
    store(&cache, 1, 0..1).unwrap();
    let first = files(dir.path()).remove(0);
    store(&cache, 1, 1..3).unwrap();
    fs::copy(files(dir.path()).iter().find(|path| **path != first).unwrap(), &first).unwrap();
    assert_eq!((restored(&cache, 1), all.bytes()), (0, 0));
    (1..3).for_each(|chat| store(&cache, chat, 0..2).unwrap());
    fs::remove_dir_all(dir.path()).unwrap();
    assert_eq!((restored(&cache, 1), all.bytes()), (0, 0));
    store(&cache, 1, 0..2).unwrap();
    assert_eq!(restored(&cache, 1), 2);
}

#[test]
fn one_budget_covers_all_models_and_a_new_entry_never_evicts_its_own_prefix() {
    let dir = tempfile::tempdir().unwrap();
    let (all, cache) = open(dir.path(), 5);
    let other = all.model([8; 32]);
    store(&other, 1, 0..4).unwrap();
    store(&cache, 1, 0..2).unwrap();
    assert_eq!((restored(&other, 1), restored(&cache, 1), files(dir.path()).len()), (2, 2, 4));
    assert_matches!(store(&cache, 1, 2..9), Err(Refusal::Full));
    assert_eq!((restored(&other, 1), restored(&cache, 1), all.bytes()), (0, 5, 5 * BLOCK));
    assert_eq!(restored(&open(dir.path(), 3).1, 1), 2);
    fs::write(dir.path().join("mine.txt"), "not the cache's").unwrap();
    assert_matches!(store(&open(dir.path(), 0).1, 1, 0..1), Err(Refusal::Off));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn the_cache_shrinks_with_the_free_space() {
    let (dir, room) = (tempfile::tempdir().unwrap(), Arc::new(AtomicU64::new(4 * BLOCK)));
    let read = room.clone();
    let all = PromptCache::open(dir.path(), 1 << 30, Box::new(move || read.load(Ordering::Relaxed)));
    assert_matches!(store(&all.model(MODEL), 1, 0..9), Err(Refusal::Full));
    assert_eq!(all.bytes(), 4 * BLOCK);
    room.store(5 * BLOCK / 2, Ordering::Relaxed);
    all.maintain();
    assert_eq!((restored(&all.model(MODEL), 1), files(dir.path()).len()), (2, 2));
}

#[test]
fn entries_expire_a_week_after_their_last_use() {
    let dir = tempfile::tempdir().unwrap();
    let age = |days: u64| {
        for file in files(dir.path()).iter().map(|path| File::options().write(true).open(path).unwrap()) {
            let used: SystemTime = file.metadata().unwrap().modified().unwrap();
            file.set_modified(used - Duration::from_millis(days * DAY_MS)).unwrap();
        }
        open(dir.path(), 9).1
    };
    (1..3).for_each(|chat| store(&age(0), chat, 0..2).unwrap());
    age(6).touch(Kind::Pages, &prefix(1, 2), &TRACKS[0], now_ms());
    assert_eq!(files(dir.path()).len(), 4);
    let cache = age(1);
    assert_eq!((restored(&cache, 1), restored(&cache, 2), files(dir.path()).len()), (2, 0, 2));
}

#[test]
fn a_late_write_keeps_the_time_of_its_chats_last_use() {
    let dir = tempfile::tempdir().unwrap();
    let (all, cache) = open(dir.path(), 9);
    let today_ms = now_ms() / 10_000 * 10_000;
    let days_ago = |days: u64| today_ms - days * DAY_MS;
    for (page, days) in [(0, 3), (1, 1), (2, 2)] {
        let late = Entry { used_ms: days_ago(days), ..entry(&cache, 1, page) };
        let mut draft = cache.begin(late, &TRACKS[..1], 100).unwrap();
        draft.push(rows(&TRACKS[0])).unwrap();
        draft.commit().unwrap();
    }
    cache.touch(Kind::Pages, &prefix(1, 3), &TRACKS[0], days_ago(4));
    for all in [all, open(dir.path(), 9).0] {
        let mut uses =
            Vec::from_iter(all.state().index.entries().values().map(|it| (it.header.tokens.start, it.used_ms)));
        uses.sort_unstable();
        assert_eq!(uses, [(0, days_ago(1)), (32, days_ago(1)), (64, days_ago(2))]);
    }
}

#[test]
fn the_index_of_the_default_budget_fits_8_mib_with_one_record_per_entry() {
    let dir = tempfile::tempdir().unwrap();
    let (all, cache) = open(dir.path(), 9);
    let mut draft = cache.begin(entry(&cache, 1, 0), &TRACKS[..1], 100).unwrap();
    draft.push(rows(&TRACKS[0])).unwrap();
    draft.commit().unwrap();
    let entries = Cost::limit(4 << 30).records / all.state().index.cost().records;
    // The nodes of a B-tree are about half full at worst.
    let in_trees = 2 * (size_of::<(u64, Indexed)>() + 2 * size_of::<(u64, u64)>());
    assert!(entries as usize * (in_trees + size_of::<Record>() + size_of::<Item>()) <= 8 << 20);
}

#[test]
fn the_daily_cap_survives_a_restart_and_a_clear_and_ends_with_the_day() {
    let dir = tempfile::tempdir().unwrap();
    let (day, bytes) = (now_ms() / DAY_MS, Wear::cap_bytes(9 * BLOCK) - BLOCK);
    open(dir.path(), 9).0.folder().set_wear(Wear { day, bytes }).unwrap();
    let (all, cache) = open(dir.path(), 9);
    store(&cache, 1, 0..1).unwrap();
    all.clear(None).unwrap();
    let refused = store(&open(dir.path(), 9).1, 1, 0..1);
    assert!(matches!(refused, Err(Refusal::DailyCap)) || now_ms() / DAY_MS != day, "{refused:?}");
    assert_eq!(Wear { day, bytes }.after(5, (day + 1) * DAY_MS).bytes, 5);
}

#[test]
fn a_clear_also_stops_earlier_requests_and_spares_other_models() {
    let dir = tempfile::tempdir().unwrap();
    let (all, cache) = open(dir.path(), 9);
    let (other, earlier) = (all.model([8; 32]), entry(&cache, 2, 0));
    store(&cache, 1, 0..1).and(store(&other, 1, 0..1)).unwrap();
    cache.set_note(b"plans");
    assert_eq!(open(dir.path(), 9).1.note(), b"plans");
    let mut draft = cache.begin(earlier, &TRACKS[..1], 1).unwrap();
    draft.push(vec![0]).unwrap();
    all.clear(Some(MODEL)).unwrap();
    assert_matches!(draft.commit(), Err(Refusal::Cleared));
    assert!(matches!(cache.begin(earlier, &TRACKS, 1), Err(Refusal::Cleared)));
    assert_eq!((restored(&cache, 1), restored(&other, 1), files(dir.path()).len()), (0, 1, 1));
    assert!(all.state().reserved.is_zero());
}

#[test]
fn single_layers_are_exported_and_imported_while_encrypted() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [(_, from), (all, to)] = dirs.each_ref().map(|dir| open(dir.path(), 9));
    (1..3).for_each(|chat| store(&from, chat, 0..2).unwrap());
    let listed = from.entries_of(&to.tags(&[1; 70]));
    assert_eq!(Vec::from_iter(listed.iter().map(|it| it.tokens.clone())), [0..32, 32..64]);
    for (layers, pages) in [(4..9, 0), (0..4, 2)] {
        for file in listed.iter().map(|info| from.export(info.id, layers.clone()).unwrap()) {
            assert_matches!(all.model([8; 32]).import(&file, 0), Err(Refusal::Malformed));
            to.import(&file, 0).unwrap();
        }
        assert_eq!(restored(&to, 1), pages);
    }
    assert_eq!(from.export(listed[0].id, 5..9), None);
}

#[test]
fn a_chat_loses_its_replaced_states_first_and_the_system_prompt_goes_last() {
    // Each turn is a run and a state after it: its parent run, its tokens, its prompt's end and its last use.
    let turns = [
        (None, 0..4096, 5136, 9),
        (Some(0), 4096..5120, 5136, 1),
        (Some(0), 4096..5120, 5136, 9),
        // A reply that the next turn rewrote.
        (Some(4), 5120..5632, 5136, 8),
        (Some(4), 5120..6144, 6160, 9),
    ];
    let mut items: Vec<Item> = Vec::new();
    for (parent, tokens, prompt_end, used_ms) in turns {
        let forks =
            Forks { cached: 0, prompt_end, turns: Turns { system_end: 4096, user_start: 4096, user_end: 4100 } };
        for (parent, tokens, bytes) in [(parent, tokens.clone(), 1), (Some(items.len()), tokens.end..tokens.end, 9)] {
            let (id, parents, cost) = (items.len() as u64, Vec::from_iter(parent), Cost { bytes, records: 1 });
            items.push(Item { id, parents, tokens, needs_state: true, forks, cost, used_ms, is_pinned: false });
        }
    }
    let evict = |bytes| victims(&items, Cost { bytes, records: 0 }, DAY_MS);
    assert_eq!(evict(11), Some(vec![7, 6, 5]));
    assert_eq!(evict(50), Some(vec![7, 6, 5, 3, 2, 9, 8, 4, 1, 0]));
    assert_eq!(evict(51), None);
}
