//! The pre-vote state machine, which decides when this node starts an election.
//!
//! A voter that times out first asks whether the others would vote for it, and starts an election only if a majority
//! would. A node that returns from a partition or a pause therefore does not raise the term (Ongaro, "Consensus:
//! Bridging Theory and Practice", section 9.6). A report that the leader's process has exited shortens the timeout.
//!
//! An election takes two round trips and four fsyncs. A participant measures the round-trip time and the fsync time
//! during the election, and neither starts nor supports another election until that total has passed. On a LAN this is
//! a few milliseconds.
//!
//! Invariants: an election needs pre-votes from a majority of each voter set. A node grants no pre-vote while it is the
//! leader, has recently heard from a leader or is within the leader's lease. It also refuses a candidate whose log is
//! behind its own.
//!
//! Time and randomness are arguments, and the driver does all I/O.

use crate::ids::NodeId;
use rand::{Rng, RngExt};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::voters::majority;

/// Maximum jitter before a pre-vote once the leader is suspected and the lease has expired, so that the voters do not
/// all start at once.
const SUSPECTED_JITTER_MAX: Duration = Duration::from_millis(100);
/// Delay before repeating that pre-vote, since the others may not suspect the leader yet.
const SUSPECTED_RETRY_DELAY: std::ops::Range<Duration> = Duration::from_millis(50)..Duration::from_millis(100);
/// Maximum unanswered pre-votes per voter and round. Repeating helps on a LAN, but only adds load on a slow link.
const UNANSWERED_MAX: usize = 3;

/// This node's role and the voter configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::log) struct Electorate {
    /// This node.
    pub node: NodeId,
    /// Whether it leads.
    pub leads: bool,
    /// Whether it may stand for election.
    pub may_stand: bool,
    /// The voters: several sets during joint consensus.
    pub voters: Vec<BTreeSet<NodeId>>,
}

impl Electorate {
    fn can_stand(&self) -> bool {
        self.may_stand && self.voters.iter().any(|voters| voters.contains(&self.node))
    }

    fn is_majority(&self, nodes: &BTreeSet<NodeId>) -> bool {
        self.voters.iter().all(|voters| voters.intersection(nodes).count() >= majority(voters.len()))
    }
}

/// An event for the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::log) enum Input {
    /// A message from the leader arrived.
    LeaderHeard,
    /// The leader's process is reported to have exited.
    LeaderSuspected,
    /// This node has voted for another node. Carries the duration of the fsync.
    Voted(Duration),
    /// This node has voted for itself. Carries the duration of the fsync.
    Stood(Duration),
    /// Time has passed.
    Tick,
    /// A voter answered in this round.
    Answer { round: u64, from: NodeId, granted: bool, took: Duration },
}

/// An action for the driver to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::log) enum Effect {
    /// Request pre-votes from these voters.
    Ask { round: u64, voters: BTreeSet<NodeId> },
    /// Stand for election.
    Stand,
}

/// Election timeouts.
#[derive(Clone, Debug)]
pub(in crate::log) struct Times {
    /// The range of the randomized election timeout.
    pub wait: std::ops::Range<Duration>,
    /// Time after hearing a leader during which no vote is granted. Shorter than `wait`.
    pub lease: Duration,
    /// Silence after which the leader's heartbeat is overdue.
    pub missed_after: Duration,
}

/// The state of one node.
#[derive(Debug)]
pub(in crate::log) struct Election {
    times: Times,
    /// When a leader was last heard.
    heard: Instant,
    /// Whether the current silence was already reported.
    missed: bool,
    /// The time at which the leader was first suspected.
    suspected: Option<Instant>,
    /// When to request pre-votes next.
    due: Instant,
    round: u64,
    /// The voters that granted this round's pre-vote; `None` if no round is open.
    granted: Option<BTreeSet<NodeId>>,
    /// Unanswered requests of this round, by voter.
    unanswered: BTreeMap<NodeId, usize>,
    /// The round-trip time of the last granted pre-vote.
    round_trip: Duration,
    /// The time until which an election that this node voted in may still be running.
    electing_until: Option<Instant>,
}

impl Election {
    /// The state at startup, as if a leader had just been heard.
    pub fn new(times: Times, now: Instant, rng: &mut impl Rng) -> Self {
        let due = now + rng.random_range(times.wait.clone());
        Self {
            times,
            heard: now,
            missed: false,
            suspected: None,
            due,
            round: 0,
            granted: None,
            unanswered: BTreeMap::new(),
            round_trip: Duration::ZERO,
            electing_until: None,
        }
    }

    /// When the next [`Input::Tick`] is due.
    pub fn due(&self) -> Instant {
        if self.missed { self.due } else { self.due.min(self.heard + self.times.missed_after) }
    }

    /// Whether the leader's heartbeat is overdue. Returns `true` once per silence.
    pub fn misses_leader(&mut self, now: Instant) -> bool {
        if now < self.heard + self.times.missed_after || self.missed {
            return false;
        }
        self.missed = true;
        true
    }

    /// Processes an event and returns the resulting effects.
    pub fn handle(&mut self, input: Input, group: &Electorate, now: Instant, rng: &mut impl Rng) -> Vec<Effect> {
        match input {
            Input::LeaderHeard => {
                self.heard = now;
                self.missed = false;
                self.suspected = None;
                self.granted = None;
                self.electing_until = None;
                self.due = now + rng.random_range(self.times.wait.clone());
                Vec::new()
            }
            Input::LeaderSuspected => {
                self.suspected.get_or_insert(now);
                // Nobody grants a pre-vote during the leader's lease or a running election.
                let lease_end = self.heard + self.times.lease;
                let earliest = now.max(lease_end).max(self.electing_until.unwrap_or(now));
                self.due = self.due.min(earliest + rng.random_range(Duration::ZERO..SUSPECTED_JITTER_MAX));
                Vec::new()
            }
            Input::Voted(fsync) => {
                // Starting an election now would depose the candidate that is about to win.
                self.granted = None;
                self.await_outcome(fsync, now, rng);
                Vec::new()
            }
            Input::Stood(fsync) => {
                // Skip the wait if a leader was heard in the meantime.
                if self.electing_until.is_some() {
                    self.await_outcome(fsync, now, rng);
                }
                Vec::new()
            }
            Input::Tick => self.tick(group, now, rng),
            Input::Answer { round, from, granted, took } => {
                let is_current = round == self.round;
                if is_current && let Some(count) = self.unanswered.get_mut(&from) {
                    *count = count.saturating_sub(1);
                }
                if is_current
                    && granted
                    && let Some(nodes) = &mut self.granted
                {
                    nodes.insert(from);
                    self.round_trip = took;
                }
                self.conclude(group, now, rng)
            }
        }
    }

    /// Postpones the next election until the running one has had time to finish: two round trips and four fsyncs, plus
    /// one fsync as a margin. The wait is capped because a stalled process inflates the measurements.
    fn await_outcome(&mut self, fsync: Duration, now: Instant, rng: &mut impl Rng) {
        let until = now + (2 * self.round_trip + 5 * fsync).min(2 * self.times.wait.end);
        self.electing_until = self.electing_until.max(Some(until));
        self.due = self.due.max(until + rng.random_range(self.times.lease..self.times.lease * 2));
    }

    fn tick(&mut self, group: &Electorate, now: Instant, rng: &mut impl Rng) -> Vec<Effect> {
        // A sole voter needs no pre-vote and no timeout.
        let alone = group.can_stand() && !group.leads && group.voters.iter().all(|voters| voters.len() == 1);
        if now < self.due && !alone {
            return Vec::new();
        }
        self.due = now + rng.random_range(self.times.wait.clone());
        if group.leads || !group.can_stand() {
            self.granted = None;
            return Vec::new();
        }
        // The others may not suspect the leader yet. Retry soon, in the same round, so that late replies count.
        let is_newly_suspected =
            self.suspected.is_some_and(|since| now.saturating_duration_since(since) < self.times.wait.end);
        let continues_round = is_newly_suspected && self.granted.is_some();
        if !continues_round {
            self.round += 1;
            self.unanswered.clear();
            self.granted = Some(BTreeSet::from([group.node]));
        }
        let concluded = self.conclude(group, now, rng);
        if !concluded.is_empty() {
            return concluded;
        }
        if is_newly_suspected {
            self.due = now + rng.random_range(SUSPECTED_RETRY_DELAY);
        }
        let mut voters: BTreeSet<NodeId> = group.voters.iter().flatten().copied().collect();
        voters.retain(|voter| self.granted.as_ref().is_none_or(|granted| !granted.contains(voter)));
        voters.retain(|voter| self.unanswered.get(voter).is_none_or(|count| *count < UNANSWERED_MAX));
        for voter in &voters {
            *self.unanswered.entry(*voter).or_default() += 1;
        }
        vec![Effect::Ask { round: self.round, voters }]
    }

    /// Starts an election once a majority has granted the pre-vote. The next round is postponed, because a new election
    /// would void the votes in flight.
    fn conclude(&mut self, group: &Electorate, now: Instant, rng: &mut impl Rng) -> Vec<Effect> {
        match &self.granted {
            Some(granted) if !group.leads && group.is_majority(granted) => {
                self.granted = None;
                self.due = now + rng.random_range(self.times.wait.clone());
                self.await_outcome(Duration::ZERO, now, rng);
                vec![Effect::Stand]
            }
            _ => Vec::new(),
        }
    }

    /// Whether to grant a pre-vote. `behind` means that the candidate's log is behind this node's.
    pub fn grants(&self, group: &Electorate, behind: bool, now: Instant) -> bool {
        let required_silence = if self.suspected.is_some() { self.times.lease } else { self.times.wait.start };
        let hears_leader = now.saturating_duration_since(self.heard) <= required_silence;
        let is_electing = self.electing_until.is_some_and(|until| now < until);
        !group.leads && !hears_leader && !is_electing && !behind
    }

    /// Whether a leader was heard so recently that no other node gets a vote.
    pub fn is_leased(&self, now: Instant) -> bool {
        now < self.heard + self.times.lease
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::node_set as set;
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    const WAIT: std::ops::Range<Duration> = Duration::from_millis(1000)..Duration::from_millis(2000);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    struct World {
        election: Election,
        group: Electorate,
        start: Instant,
        rng: SmallRng,
    }

    impl World {
        fn new(voters: &[&[u64]]) -> Self {
            let (start, mut rng) = (Instant::now(), SmallRng::seed_from_u64(7));
            let voters = voters.iter().map(|voters| set(voters)).collect();
            let group = Electorate { node: NodeId(1), leads: false, may_stand: true, voters };
            let times = Times { wait: WAIT, lease: ms(400), missed_after: ms(300) };
            Self { election: Election::new(times, start, &mut rng), group, start, rng }
        }

        fn at(&mut self, millis: u64, input: Input) -> Vec<Effect> {
            self.election.handle(input, &self.group, self.start + ms(millis), &mut self.rng)
        }

        fn grants(&self, millis: u64, behind: bool) -> bool {
            self.election.grants(&self.group, behind, self.start + ms(millis))
        }
    }

    fn answer(round: u64, from: u64, granted: bool) -> Input {
        Input::Answer { round, from: NodeId(from), granted, took: ms(1) }
    }

    #[test]
    fn the_lease_runs_from_the_last_message_of_a_leader() {
        let mut world = World::new(&[&[1, 2, 3]]);
        world.at(1000, Input::LeaderHeard);
        assert_eq!([1399, 1400].map(|at| world.election.is_leased(world.start + ms(at))), [true, false]);
    }

    #[test]
    fn an_election_starts_after_a_pre_vote_majority() {
        let mut world = World::new(&[&[1, 2, 3]]);
        assert_eq!(world.at(999, Input::Tick), []);
        assert_eq!(world.at(2000, Input::Tick), [Effect::Ask { round: 1, voters: set(&[2, 3]) }]);
        assert_eq!(world.at(2001, answer(1, 2, false)), []);
        assert_eq!(world.at(2002, answer(1, 3, true)), [Effect::Stand]);
        assert_eq!(world.at(2003, answer(1, 2, true)), [], "it stands once");
        assert_eq!(world.at(2500, Input::Tick), [], "and then waits for the outcome");
        assert_eq!(world.at(4500, Input::Tick), [Effect::Ask { round: 2, voters: set(&[2, 3]) }]);
        assert_eq!(world.at(4501, answer(1, 2, true)), [], "an answer from another round is ignored");
    }

    #[test]
    fn a_partitioned_node_does_not_raise_the_term() {
        let mut world = World::new(&[&[1, 2, 3]]);
        for (round, at) in (1..20).zip((2000..).step_by(2000)) {
            assert_eq!(world.at(at, Input::Tick), [Effect::Ask { round, voters: set(&[2, 3]) }]);
            // The others still hear a leader, so they refuse.
            assert_eq!(world.at(at + 1, answer(round, 2, false)), []);
        }
        assert_eq!(world.at(40_000, Input::LeaderHeard), []);
        assert_eq!((world.at(40_001, answer(19, 3, true)), world.at(40_999, Input::Tick)), (vec![], vec![]));
    }

    #[test]
    fn a_suspected_leader_is_replaced_once_its_lease_expires() {
        let mut world = World::new(&[&[1, 2, 3]]);
        world.at(100, Input::LeaderHeard);
        assert!(!world.grants(110, false), "a leader was heard a moment ago");
        world.at(120, Input::LeaderSuspected);
        assert!(!world.grants(500, false), "the lease has not expired");
        assert_eq!(world.at(499, Input::Tick), [], "no pre-vote starts within the lease");
        assert!(world.grants(501, false) && !world.grants(501, true), "a candidate with a shorter log is refused");
        assert_eq!(world.at(600, Input::Tick), [Effect::Ask { round: 1, voters: set(&[2, 3]) }]);
        assert_eq!(world.at(601, answer(1, 2, false)), [], "voter 2 does not suspect the leader yet");
        assert_eq!(world.at(700, Input::Tick), [Effect::Ask { round: 1, voters: set(&[2, 3]) }]);
        assert_eq!(world.at(705, answer(1, 3, true)), [Effect::Stand], "a late answer counts");
        assert_eq!(world.at(1700, Input::Tick), [], "the election has time to end");
        world.at(1930, Input::LeaderHeard);
        assert!(!world.grants(1931, false), "there is a leader again");
    }

    #[test]
    fn an_overdue_heartbeat_is_reported_once() {
        let mut world = World::new(&[&[1, 2, 3]]);
        let mut misses = |millis| world.election.misses_leader(world.start + ms(millis));
        assert_eq!([299, 300, 900].map(&mut misses), [false, true, false]);
        world.at(1000, Input::LeaderHeard);
        assert_eq!(world.election.due(), world.start + ms(1300));
        assert!(world.election.misses_leader(world.start + ms(1300)));
        assert!(world.election.due() >= world.start + ms(2000));
    }

    #[test]
    fn voting_for_another_node_postpones_the_next_election() {
        let mut world = World::new(&[&[1, 2, 3]]);
        assert_eq!(world.at(2000, Input::Tick), [Effect::Ask { round: 1, voters: set(&[2, 3]) }]);
        world.at(2001, Input::Voted(ms(1)));
        assert_eq!(world.at(2002, answer(1, 3, true)), []);
        assert_eq!(world.at(2400, Input::Tick), []);
        assert_eq!(
            world.at(4001, Input::Tick),
            [Effect::Ask { round: 2, voters: set(&[2, 3]) }],
            "the other node did not win"
        );
    }

    #[test]
    fn a_slow_election_is_not_interrupted() {
        let mut world = World::new(&[&[1, 2, 3]]);
        world.at(2000, Input::Tick);
        let granted = Input::Answer { round: 1, from: NodeId(2), granted: true, took: ms(600) };
        assert_eq!(world.at(2600, granted), [Effect::Stand]);
        world.at(3100, Input::Stood(ms(500)));
        world.at(3200, Input::LeaderSuspected);
        assert_eq!((world.at(6799, Input::Tick), world.grants(6799, false)), (vec![], false));
        assert!(world.grants(6800, false), "two round trips and five fsyncs later");
    }

    #[test]
    fn a_slow_voter_is_not_flooded_with_pre_votes() {
        let mut world = World::new(&[&[1, 2, 3]]);
        world.at(500, Input::LeaderSuspected);
        for at in [600, 700, 800] {
            assert_eq!(world.at(at, Input::Tick), [Effect::Ask { round: 1, voters: set(&[2, 3]) }]);
        }
        world.at(850, answer(1, 2, false));
        assert_eq!(world.at(900, Input::Tick), [Effect::Ask { round: 1, voters: set(&[2]) }]);
    }

    #[test]
    fn only_voters_start_elections_and_leaders_grant_no_pre_votes() {
        let mut learner = World::new(&[&[2, 3, 4]]);
        assert_eq!(learner.at(5000, Input::Tick), []);
        let mut leader = World::new(&[&[1, 2, 3]]);
        leader.group.leads = true;
        assert_eq!(leader.at(5000, Input::Tick), []);
        assert!(!leader.grants(9000, false));
        let mut alone = World::new(&[&[1]]);
        assert_eq!(alone.at(0, Input::Tick), [Effect::Stand], "a sole voter needs no pre-vote");
    }

    #[test]
    fn pre_votes_start_only_once_the_node_may_stand() {
        let mut world = World::new(&[&[1, 2, 3]]);
        world.group.may_stand = false;
        assert_eq!((world.at(2000, Input::Tick), world.at(4000, Input::Tick)), (vec![], vec![]));
        world.group.may_stand = true;
        assert_eq!(world.at(6000, Input::Tick), [Effect::Ask { round: 1, voters: set(&[2, 3]) }]);
    }

    #[test]
    fn joint_consensus_needs_both_majorities() {
        let mut world = World::new(&[&[1, 2, 3], &[1, 4, 5]]);
        assert_eq!(world.at(2000, Input::Tick), [Effect::Ask { round: 1, voters: set(&[2, 3, 4, 5]) }]);
        assert_eq!((world.at(2001, answer(1, 2, true)), world.at(2002, answer(1, 3, true))), (vec![], vec![]));
        assert_eq!(world.at(2003, answer(1, 5, true)), [Effect::Stand]);
    }
}
