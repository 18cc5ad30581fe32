//! The policy's rules, one at a time. `admission`'s tests replay whole traces.

use super::*;

const PAGE: usize = 100;

/// Runs a request whose prompt has one full page for each of `keys`, and half a page more. Returns the page keys of the
/// chats that the request replaced.
fn request(policy: &mut Retention, keys: &[u64], turns: Turns) -> Vec<u64> {
    let (id, replaced) = policy.open(keys.to_vec(), Forks { cached: 0, prompt_end: keys.len() * PAGE + 50, turns });
    policy.close(id, |_| true);
    replaced
}

/// The key of the resume point that the policy evicts first. Each point is given as `(position in pages, key, size)`.
fn victim<const N: usize>(policy: &Retention, points: [(usize, u64, Option<usize>); N]) -> Option<u64> {
    let points = points.map(|(pages, key, size)| (Point { position: pages * PAGE, key }, size));
    policy.cheapest(&points).map(|(point, _)| point.key)
}

#[test]
fn the_point_that_saves_least_for_its_size_is_evicted() {
    let mut policy = Retention::new(PAGE);
    request(&mut policy, &[1, 2, 3, 4], Turns::default());
    request(&mut policy, &[11], Turns::default());
    let evicted = |short, long| victim(&policy, [(1, 11, short), (4, 4, long)]);
    assert_eq!([evicted(Some(1), Some(1)), evicted(Some(1), Some(8))], [Some(11), Some(4)]);
    assert_eq!([evicted(None, Some(1)), evicted(None, None)], [Some(4), None]);
}

#[test]
fn a_chat_gives_up_its_own_older_point_first() {
    let (mut policy, keys) = (Retention::new(PAGE), Vec::from_iter(1..=300));
    request(&mut policy, &[1001, 1002, 1003], Turns::default());
    (1..=100).for_each(|step| _ = request(&mut policy, &keys[..3 * step], Turns::default()));
    assert_eq!(policy.chats.len(), 2);
    let points = [(3, 1003, Some(1)), (294, 294, None), (297, 297, Some(1)), (300, 300, Some(1))];
    assert_eq!(victim(&policy, points), Some(297));
}

#[test]
fn a_new_user_turn_replaces_its_chat_but_a_shared_system_prompt_replaces_none() {
    let turns = |user_start| Turns { system_end: 210, user_start, user_end: user_start + 20 };
    let mut policy = Retention::new(PAGE);
    request(&mut policy, &[1, 2], turns(210));
    assert!(request(&mut policy, &[1, 2, 3, 4, 5, 6], turns(310)).is_empty());
    assert!(request(&mut policy, &[1, 2, 13, 14], turns(410)).is_empty());
    assert!(request(&mut policy, &[1, 2, 3, 24], turns(410)).is_empty(), "it may be a side question");
    assert_eq!(request(&mut policy, &[1, 2, 3, 24, 25], turns(410)), [1, 2, 3, 24, 1, 2, 3, 4, 5, 6]);
}

#[test]
fn a_long_chat_outlasts_more_short_ones_than_are_remembered() {
    let mut policy = Retention::new(PAGE);
    request(&mut policy, &[1, 2, 3, 4], Turns::default());
    (100..400).for_each(|key| _ = request(&mut policy, &[key], Turns::default()));
    assert_eq!(policy.chats.len(), CHATS_MAX);
    assert_eq!(request(&mut policy, &[1, 2, 3, 4, 5], Turns::default()), [1, 2, 3, 4]);
}
