//! Tests pipelines of schedulers, connected in a ring, in simulated time.

use std::collections::BTreeMap;

use super::*;
use crate::serve::scheduler::{RequestId, Scheduler};

const LIMITS: Limits = Limits { rows: 256, prompt_rows_beside: 64, decode_rows_kept: 32 };
const HOP_US: u64 = 300;
/// Delay between two requests of a batch on their way to the next stage.
const SPREAD_US: u64 = 40;

/// A batch reads all weights once and computes each row.
fn cost_us(model_share: f64, rows: usize) -> u64 {
    (model_share * (30_000.0 + 3_000.0 * rows as f64)) as u64
}

struct Stage {
    scheduler: Scheduler,
    model_share: f64,
    /// The running batch, with its start and end.
    running: Option<(Vec<ScheduledChunk>, u64, u64)>,
    wake_us: Option<u64>,
    /// The rows of each chunk of each batch.
    batches: Vec<Vec<usize>>,
    waits: usize,
}

struct Ring {
    stages: Vec<Stage>,
    epoch: Instant,
    now_us: u64,
    /// Requests in transit, keyed by arrival time and id: the target stage, the session and its rows.
    in_transit: BTreeMap<(u64, RequestId), (usize, SessionId, usize)>,
    sessions: BTreeMap<RequestId, (SessionId, usize)>,
    /// Sessions that send nothing more, without closing.
    stalled: Vec<SessionId>,
    tokens: usize,
}

impl Ring {
    fn new(model_shares: &[f64]) -> Self {
        let stage = |(index, model_share): (usize, &f64)| {
            let mut scheduler = Scheduler::new(LIMITS);
            scheduler.set_pipeline(model_shares.len(), index == 0);
            Stage { scheduler, model_share: *model_share, running: None, wake_us: None, batches: Vec::new(), waits: 0 }
        };
        let (in_transit, sessions, stalled) = Default::default();
        let stages = model_shares.iter().enumerate().map(stage).collect();
        Self { stages, epoch: Instant::now(), now_us: 0, in_transit, sessions, stalled, tokens: 0 }
    }

    /// A ring with `sessions` sessions that start to decode `gap_us` apart.
    fn decoding(model_shares: &[f64], sessions: u64, gap_us: u64) -> Self {
        let mut ring = Self::new(model_shares);
        (0..sessions).for_each(|session| ring.send(session * gap_us, 0, SessionId(session), 1));
        ring
    }

    fn send(&mut self, delay_us: u64, stage: usize, session: SessionId, rows: usize) {
        let id = RequestId(self.sessions.len() as u64);
        self.sessions.insert(id, (session, rows));
        self.in_transit.insert((self.now_us + delay_us, id), (stage, session, rows));
    }

    /// Runs for `seconds` more, and returns the tokens per second.
    fn run(&mut self, seconds: u64) -> f64 {
        let end_us = self.now_us + seconds * 1_000_000;
        self.tokens = 0;
        self.stages.iter_mut().for_each(|stage| (stage.batches, stage.waits) = (Vec::new(), 0));
        while self.now_us < end_us {
            while let Some(entry) = self.in_transit.first_entry().filter(|entry| entry.key().0 <= self.now_us) {
                let ((_, id), (stage, session, rows)) = entry.remove_entry();
                self.stages[stage].scheduler.submit(id, session, rows);
            }
            (0..self.stages.len()).for_each(|index| self.step(index));
            let wakes = self.stages.iter().filter_map(|stage| stage.wake_us);
            self.now_us = wakes.chain(self.in_transit.keys().next().map(|key| key.0)).min().unwrap_or(end_us);
        }
        self.tokens as f64 / seconds as f64
    }

    fn step(&mut self, index: usize) {
        let (now_us, now) = (self.now_us, self.epoch + Duration::from_micros(self.now_us));
        if let Some((chunks, start_us, _)) = self.stages[index].running.take_if(|running| running.2 <= now_us) {
            let done = self.stages[index].scheduler.completed(&chunks, now, Duration::from_micros(now_us - start_us));
            let next = (index + 1) % self.stages.len();
            for (place, id) in (0..).zip(done) {
                let (session, rows) = self.sessions[&id];
                self.tokens += usize::from(next == 0);
                if next > 0 || !self.stalled.contains(&session) {
                    self.send(HOP_US + place * SPREAD_US, next, session, if next == 0 { 1 } else { rows });
                }
            }
        }
        let stage = &mut self.stages[index];
        if stage.running.is_some() {
            return;
        }
        stage.wake_us = match stage.scheduler.next(now) {
            Decision::Run(chunks) => {
                let rows: Vec<usize> = chunks.iter().map(|chunk| chunk.rows).collect();
                let end_us = now_us + cost_us(stage.model_share, rows.iter().sum());
                stage.batches.push(rows);
                stage.running = Some((chunks, now_us, end_us));
                Some(end_us)
            }
            Decision::WaitUntil(until) => {
                stage.waits += 1;
                Some((until - self.epoch).as_nanos().div_ceil(1000) as u64)
            }
            Decision::Idle => None,
        };
    }

    /// The smallest and the largest number of sessions in a batch.
    fn group_sizes(&self) -> (usize, usize) {
        let sizes = || self.stages.iter().flat_map(|stage| &stage.batches).map(Vec::len);
        (sizes().min().unwrap(), sizes().max().unwrap())
    }
}

#[test]
fn sessions_settle_into_one_group_for_each_stage() {
    let cases: [(&[f64], u64, _); 6] = [
        (&[0.5, 0.5], 16, (8, 8)),
        (&[0.4, 0.6], 16, (8, 8)),
        (&[0.65, 0.35], 16, (8, 8)),
        (&[0.5, 0.5], 15, (7, 8)),
        (&[0.5, 0.5], 64, (32, 32)),
        (&[0.25; 4], 16, (4, 4)),
    ];
    for (shares, sessions, (smallest, largest)) in cases {
        for gap_us in [0, 40, 1_700, 7_000, 23_000] {
            let mut ring = Ring::decoding(shares, sessions, gap_us);
            ring.run(3);
            let (rate, case) = (ring.run(2), format!("{sessions} sessions on {shares:?}, {gap_us} us apart"));
            assert_eq!(ring.group_sizes(), (smallest, largest), "{case}");
            // Groups of the right size could still fail to overlap, which would halve this rate.
            let slowest_us = shares.iter().map(|share| cost_us(*share, largest)).max().unwrap();
            assert!(rate > 0.9 * smallest as f64 * 1e6 / slowest_us as f64, "{case}: {rate} tokens per second");
        }
    }
}

#[test]
fn two_stages_decode_faster_than_one_engine() {
    let [one, two] = [&[1.0][..], &[0.5, 0.5]].map(|shares| {
        let mut ring = Ring::decoding(shares, 16, 1_700);
        ring.run(1);
        ring.run(3)
    });
    // Two batches of 8 read the weights twice, so the speedup is at most (30 + 48) / (30 + 24) = 1.44.
    assert!(two > 1.35 * one, "{two} against {one} tokens per second");
}

#[test]
fn batches_never_wait_with_at_most_one_session_per_stage() {
    for sessions in 1..=3 {
        let mut ring = Ring::decoding(&[0.3, 0.3, 0.4], sessions, 0);
        ring.run(1);
        assert!(ring.stages.iter().all(|stage| stage.waits == 0));
        assert_eq!(ring.group_sizes(), (1, 1));
    }
}

#[test]
fn groups_shrink_when_sessions_stall() {
    let mut ring = Ring::decoding(&[0.5, 0.5], 16, 0);
    ring.run(1);
    ring.stalled = (0..6).map(SessionId).collect();
    ring.run(2);
    ring.run(1);
    assert_eq!(ring.group_sizes(), (5, 5));
}

#[test]
fn prompt_chunks_are_computed_whole_and_in_order() {
    let mut ring = Ring::new(&[0.5, 0.5]);
    ring.stalled = (0..4).map(SessionId).collect();
    (0..).zip([224, 130, 128, 90]).for_each(|(session, rows)| ring.send(0, 0, SessionId(session), rows));
    ring.run(3);
    assert_eq!(ring.stages[0].batches, [vec![224], vec![130], vec![128, 90]]);
}

#[test]
fn prefill_alongside_decode_is_split_into_equal_chunks() {
    let mut ring = Ring::decoding(&[0.5, 0.5], 1, 0);
    ring.run(1);
    ring.send(0, 0, SessionId(1), 200);
    ring.send(0, 0, SessionId(2), 130);
    ring.run(3);
    let parts: Vec<usize> = ring.stages[0].batches.concat().into_iter().filter(|rows| *rows > 1).collect();
    assert_eq!(parts, [50, 50, 50, 50, 44, 43, 43]);
}

#[test]
fn a_stage_polls_only_while_a_decoding_session_is_away() {
    let (now, ms) = (Instant::now(), Duration::from_millis);
    let polled = |depth, rows, took| {
        let mut scheduler = Scheduler::new(LIMITS);
        scheduler.set_pipeline(depth, true);
        scheduler.submit(RequestId(0), SessionId(0), rows);
        let Decision::Run(chunks) = scheduler.next(now) else { panic!("a lone session never waits") };
        scheduler.completed(&chunks, now, took);
        let until = scheduler.poll_until();
        scheduler.gone(SessionId(0));
        assert_eq!(scheduler.poll_until(), None);
        until.map(|until| until - now)
    };
    assert_eq!([polled(2, 1, ms(10)), polled(2, 1, ms(500))], [Some(ms(30)), Some(POLL_MAX)]);
    assert_eq!([polled(1, 1, ms(10)), polled(2, 100, ms(10))], [None, None]);
}
