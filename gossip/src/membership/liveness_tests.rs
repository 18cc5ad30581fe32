//! Tests of the failure detector in virtual time.

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::Liveness::*;
use super::*;

const MS: Duration = Duration::from_millis(1);

struct Bench {
    detector: Detector,
    rng: StdRng,
    now: Instant,
    peer: PeerId,
}

impl Bench {
    /// Monitors one member that has not connected yet.
    fn new() -> Bench {
        let now = Instant::now();
        let peer = PeerId::random();
        let detector = Detector::new(Thresholds::default(), now);
        let mut bench = Bench { detector, rng: StdRng::seed_from_u64(3), now, peer };
        let first = bench.feed(Input::Neighbours(BTreeMap::from([(peer, false)])));
        assert_eq!(first, [Output::Changed(peer, Suspect), Output::Dial { peer, attempt: 0 }]);
        bench
    }

    fn connected() -> Bench {
        let mut bench = Bench::new();
        assert_eq!(bench.feed(Input::Connected(bench.peer)), [Output::Changed(bench.peer, Up)]);
        bench
    }

    fn feed(&mut self, input: Input) -> Vec<Output> {
        self.detector.handle(input, self.now, &mut self.rng)
    }

    /// Ticks every 100 ms for `time`, and returns the outputs other than probes.
    fn pass(&mut self, time: Duration) -> Vec<Output> {
        self.pass_asking(time).into_iter().filter(|output| !matches!(output, Output::Ask(_))).collect()
    }

    fn pass_asking(&mut self, time: Duration) -> Vec<Output> {
        let mut outputs = Vec::new();
        for _ in 0..time.as_millis() / 100 {
            self.now += 100 * MS;
            outputs.extend(self.feed(Input::Tick));
        }
        outputs
    }

    fn refused(&mut self) -> Vec<Output> {
        self.feed(Input::DialFailed { peer: self.peer, refused: true })
    }

    fn dial(&self, attempt: u32) -> Output {
        Output::Dial { peer: self.peer, attempt }
    }
}

#[test]
fn skipping_idle_ticks_delays_no_output() {
    let run = |skips: bool| {
        let mut bench = Bench::connected();
        let (mut outputs, mut ticks) = (Vec::new(), 0);
        for tick in 1..200 {
            bench.now += 100 * MS;
            if skips && tick % 4 != 0 && bench.detector.due().is_none_or(|due| due > bench.now) {
                continue;
            }
            ticks += 1;
            for output in bench.feed(Input::Tick) {
                outputs.push((tick, std::mem::discriminant(&output)));
                if matches!(output, Output::Dial { .. }) {
                    bench.feed(Input::DialFailed { peer: bench.peer, refused: false });
                }
            }
        }
        assert_eq!(bench.detector.liveness(&bench.peer), Some(Down));
        (outputs, ticks)
    };
    let (outputs, ticks) = run(true);
    assert_eq!(outputs, run(false).0);
    assert!(ticks < 100, "{ticks}");
}

#[test]
fn lost_connection_and_two_refusals_mark_down_within_250_ms() {
    let mut bench = Bench::connected();
    let peer = bench.peer;
    let started = bench.now;
    assert_eq!(bench.feed(Input::ConnectionLost(peer)), [Output::Changed(peer, Suspect), bench.dial(0)]);
    assert_eq!(bench.refused(), []);
    assert_eq!(bench.pass(200 * MS), [bench.dial(1)]);
    assert_eq!(bench.refused(), [Output::Changed(peer, Down)]);
    assert!(bench.now - started <= 250 * MS);
}

#[test]
fn dial_failures_without_refusal_do_not_mark_down() {
    let mut bench = Bench::connected();
    let peer = bench.peer;
    bench.feed(Input::ConnectionLost(peer));
    for _ in 0..10 {
        assert_eq!(bench.feed(Input::DialFailed { peer, refused: false }), []);
    }
    assert_eq!(bench.detector.liveness(&peer), Some(Suspect));
}

#[test]
fn slow_member_is_never_marked_down() {
    let mut bench = Bench::connected();
    let peer = bench.peer;
    // With a message every 3 s, the member becomes suspect but never down.
    assert_eq!(bench.pass(3000 * MS), [Output::Changed(peer, Suspect), bench.dial(0)]);
    for _ in 0..30 {
        assert_eq!(bench.feed(Input::Heard(peer)), [Output::Changed(peer, Up)]);
        // A failed redial is ignored once the member has been heard from.
        assert_eq!(bench.refused(), []);
        assert_eq!(bench.pass(3000 * MS), [Output::Changed(peer, Suspect)], "only the first stall costs a dial");
    }
    assert_eq!(bench.pass(1000 * MS), [Output::Close(peer), Output::Changed(peer, Down)]);
}

#[test]
fn a_member_that_stalled_is_redialled_again_after_a_calm_minute_or_a_new_address() {
    for has_moved in [false, true] {
        let mut bench = Bench::connected();
        let peer = bench.peer;
        bench.pass(3000 * MS);
        bench.feed(Input::Heard(peer));
        bench.feed(Input::Connected(peer));
        if has_moved {
            bench.feed(Input::AddressLearned(peer));
        } else {
            for _ in 0..STALL_MEMORY.as_secs() {
                bench.pass(1000 * MS);
                bench.feed(Input::Heard(peer));
            }
        }
        assert_eq!(bench.pass(1900 * MS), [Output::Changed(peer, Suspect), bench.dial(0)]);
    }
}

#[test]
fn a_process_that_is_short_of_cpu_suspects_no_live_member_but_finds_a_dead_one() {
    for gap in [700, 950, 1500, 5000].map(|ms| ms * MS) {
        let mut bench = Bench::connected();
        let peer = bench.peer;
        let mut verdicts = Vec::new();
        // A frame waits in several queues, so it takes three turns to reach the detector.
        for turn in 0..200 {
            bench.now += gap;
            let outputs = bench.feed(Input::Tick);
            verdicts.extend(outputs.into_iter().filter(|output| matches!(output, Output::Changed(..))));
            if turn < 100 && turn % 3 == 2 {
                assert_eq!(verdicts, [], "{gap:?}");
                bench.feed(Input::Heard(peer));
            }
        }
        assert_eq!(verdicts, [Output::Changed(peer, Suspect), Output::Changed(peer, Down)], "{gap:?}");
    }
}

#[test]
fn a_connection_that_closed_during_a_stall_makes_nobody_suspect() {
    for ticks_first in [false, true] {
        let mut bench = Bench::connected();
        let peer = bench.peer;
        bench.now += 6000 * MS;
        if ticks_first {
            bench.feed(Input::Tick);
        }
        assert_eq!(bench.feed(Input::ConnectionLost(peer)), [bench.dial(0)]);
        // A member that has died meanwhile is found as fast as ever.
        assert_eq!(bench.refused(), []);
        assert_eq!(bench.pass(200 * MS), [bench.dial(1)]);
        assert_eq!(bench.refused(), [Output::Changed(peer, Down)]);
    }
}

#[test]
fn ticks_that_wait_for_a_late_beat_are_no_stall() {
    let mut bench = Bench::connected();
    let heard = bench.now;
    let gap = crate::beat::PERIOD + 100 * MS;
    while bench.now < heard + Thresholds::default().down_after {
        bench.now += gap;
        bench.feed(Input::Tick);
    }
    assert_eq!(bench.detector.liveness(&bench.peer), Some(Down));
}

#[test]
fn a_pause_does_not_excuse_later_silence() {
    let mut bench = Bench::connected();
    bench.now += Duration::from_secs(30);
    bench.feed(Input::Heard(bench.peer));
    bench.feed(Input::Tick);
    assert!(bench.pass(4000 * MS).contains(&Output::Changed(bench.peer, Down)));
}

#[test]
fn silence_marks_suspect_then_down_and_closes() {
    let mut bench = Bench::connected();
    let peer = bench.peer;
    assert_eq!(bench.pass(1800 * MS), []);
    assert_eq!(bench.pass(100 * MS), [Output::Changed(peer, Suspect), bench.dial(0)]);
    assert_eq!(bench.pass(2000 * MS), []);
    assert_eq!(bench.pass(100 * MS), [Output::Close(peer), Output::Changed(peer, Down)]);
}

#[test]
fn late_member_is_probed_before_it_is_suspected() {
    let mut bench = Bench::connected();
    let peer = bench.peer;
    assert_eq!(bench.pass_asking(1100 * MS), []);
    assert_eq!(bench.pass_asking(300 * MS), [Output::Ask(peer); 3]);
    assert_eq!(bench.feed(Input::Heard(peer)), []);
    assert_eq!(bench.pass_asking(1100 * MS), []);
}

#[test]
fn refusals_mark_down_despite_a_silent_connection() {
    // A killed process over QUIC: the connection looks alive, but the listener is gone.
    let mut bench = Bench::connected();
    let peer = bench.peer;
    bench.pass(1900 * MS);
    assert_eq!(bench.refused(), []);
    assert_eq!(bench.pass(200 * MS), [bench.dial(1)]);
    assert_eq!(bench.refused(), [Output::Close(peer), Output::Changed(peer, Down)]);
}

#[test]
fn doubted_member_is_redialled_at_once() {
    let mut bench = Bench::connected();
    let peer = bench.peer;
    assert_eq!(bench.feed(Input::Doubted(peer)), [bench.dial(0)]);
    assert_eq!(bench.feed(Input::Doubted(peer)), []);
    assert_eq!(bench.refused(), []);
    assert_eq!(bench.pass(200 * MS), [bench.dial(1)]);
    assert_eq!(bench.refused(), [Output::Close(peer), Output::Changed(peer, Down)]);
    // The member was only slow.
    let mut bench = Bench::connected();
    bench.feed(Input::Doubted(bench.peer));
    bench.refused();
    assert_eq!(bench.feed(Input::Heard(bench.peer)), []);
    assert_eq!(bench.refused(), []);
    assert_eq!(bench.detector.liveness(&bench.peer), Some(Up));
}

#[test]
fn time_in_which_this_process_did_not_run_is_not_silence() {
    let mut bench = Bench::connected();
    bench.pass(1000 * MS);
    bench.now += Duration::from_secs(30);
    assert_eq!(bench.feed(Input::Tick), []);
    assert_eq!(bench.detector.liveness(&bench.peer), Some(Up));
    assert_eq!(bench.pass(900 * MS).len(), 2, "silence before the pause still counts");
}

#[test]
fn a_member_that_never_answered_goes_down_in_the_end() {
    let mut bench = Bench::new();
    bench.feed(Input::DialFailed { peer: bench.peer, refused: false });
    let outputs = bench.pass(6000 * MS);
    assert!(outputs.contains(&Output::Changed(bench.peer, Down)));
}

#[test]
fn down_member_is_redialled_with_bounded_backoff() {
    let mut bench = Bench::connected();
    let peer = bench.peer;
    bench.feed(Input::ConnectionLost(peer));
    let mut pauses = Vec::new();
    for _ in 0..12 {
        bench.refused();
        let mut pause = Duration::ZERO;
        while bench.pass(100 * MS).is_empty() {
            pause += 100 * MS;
        }
        pauses.push(pause);
    }
    assert!(pauses[0] <= 200 * MS, "{pauses:?}");
    assert!(pauses[11] >= 3000 * MS && pauses[11] <= 5000 * MS, "{pauses:?}");
}

#[test]
fn down_member_recovers_only_by_reconnecting() {
    let mut bench = Bench::connected();
    let peer = bench.peer;
    bench.pass(6000 * MS);
    assert_eq!(bench.detector.liveness(&peer), Some(Down));
    assert_eq!(bench.feed(Input::Heard(peer)), []);
    assert_eq!(bench.feed(Input::ConnectionLost(peer)), []);
    assert_eq!(bench.feed(Input::Connected(peer)), [Output::Changed(peer, Up)]);
}

#[test]
fn a_new_address_is_tried_at_once() {
    let mut bench = Bench::connected();
    let peer = bench.peer;
    bench.feed(Input::ConnectionLost(peer));
    bench.refused();
    bench.pass(200 * MS);
    bench.refused();
    assert_eq!(bench.feed(Input::AddressLearned(peer)), [bench.dial(0)]);
    assert_eq!(bench.feed(Input::AddressLearned(peer)), [bench.dial(0)], "even if an old one is being tried");
    bench.feed(Input::Connected(peer));
    assert_eq!(bench.feed(Input::AddressLearned(peer)), [], "no need while connected");
}

#[test]
fn goodbye_marks_down_at_once() {
    let mut bench = Bench::connected();
    let peer = bench.peer;
    assert_eq!(bench.feed(Input::Left(peer)), [Output::Close(peer), Output::Changed(peer, Down)]);
    assert_eq!(bench.feed(Input::ConnectionLost(peer)), []);
    assert_eq!(bench.pass(4900 * MS), []);
    assert_eq!(bench.pass(100 * MS), [bench.dial(0)]);
}

#[test]
fn member_that_rejects_this_node_is_down_until_it_accepts() {
    let mut bench = Bench::connected();
    let peer = bench.peer;
    let alive = |bench: &mut Bench, seconds: u64| {
        let each = (0..seconds).flat_map(|_| [bench.feed(Input::Heard(peer)), bench.pass(1000 * MS)].concat());
        each.collect::<Vec<_>>()
    };
    assert_eq!(bench.feed(Input::Excluded(peer)), []);
    assert_eq!(alive(&mut bench, 5), [], "it may not know this node yet");
    assert_eq!(alive(&mut bench, 2), [Output::Close(peer), Output::Changed(peer, Down), bench.dial(0)]);
    assert_eq!(bench.feed(Input::Connected(peer)), []);
    assert_eq!(bench.feed(Input::Excluded(peer)), []);
    assert_eq!(alive(&mut bench, 10), []);
    assert_eq!(bench.feed(Input::ConnectionLost(peer)), [bench.dial(0)]);
    assert_eq!(bench.feed(Input::Connected(peer)), []);
    assert_eq!(bench.feed(Input::Admitted(peer)), [Output::Changed(peer, Up)]);
}

#[test]
fn removed_members_are_forgotten() {
    let mut bench = Bench::connected();
    bench.feed(Input::Neighbours(BTreeMap::new()));
    assert_eq!(bench.detector.liveness(&bench.peer), None);
    assert_eq!(bench.feed(Input::ConnectionLost(bench.peer)), []);
    assert_eq!(bench.pass(10_000 * MS), []);
}

#[test]
fn a_new_neighbour_that_is_connected_is_not_dialled() {
    let mut bench = Bench::new();
    let (old, new) = (bench.peer, PeerId::random());
    let outputs = bench.feed(Input::Neighbours([(old, false), (new, true)].into()));
    assert_eq!(outputs, [Output::Changed(new, Suspect), Output::Changed(new, Up)]);
}

#[test]
fn closed_port_marks_down_only_after_a_late_heartbeat() {
    let mut bench = Bench::connected();
    let peer = bench.peer;
    (0..3).for_each(|_| assert_eq!(bench.feed(Input::Refused(peer)), [], "it may listen elsewhere now"));
    assert_eq!(bench.pass_asking(1200 * MS), [Output::Ask(peer)]);
    assert_eq!(bench.feed(Input::Refused(peer)), []);
    assert_eq!(bench.feed(Input::Refused(peer)), [Output::Close(peer), Output::Changed(peer, Down)]);
    assert_eq!(bench.pass(100 * MS), [bench.dial(0)]);
}

#[test]
fn new_address_is_dialled_despite_a_silent_connection() {
    let mut bench = Bench::connected();
    bench.pass(1900 * MS);
    assert_eq!(bench.feed(Input::AddressLearned(bench.peer)), [bench.dial(0)]);
}

#[test]
fn late_connection_does_not_undo_a_goodbye() {
    for is_restart_known in [true, false] {
        let mut bench = Bench::connected();
        let peer = bench.peer;
        bench.feed(Input::Left(peer));
        for input in [Input::Connected, Input::Heard, Input::ConnectionLost, Input::Connected] {
            assert_eq!(bench.feed(input(peer)), []);
        }
        match is_restart_known {
            true => bench.detector.restarted(peer, bench.now),
            false => assert_eq!(bench.pass(SHUTDOWN_WINDOW), [bench.dial(0)]),
        }
        assert_eq!(bench.feed(Input::Heard(peer)), [Output::Changed(peer, Up)]);
    }
}

#[test]
fn down_member_is_redialled_at_the_last_beat_of_its_backoff() {
    let mut bench = Bench::connected();
    bench.feed(Input::Left(bench.peer));
    for beat in 1..=13 {
        bench.now += 375 * MS;
        bench.detector.advance_dials(375 * MS, bench.now);
        assert_eq!(bench.feed(Input::Tick).len(), usize::from(beat == 13), "{beat}");
    }
}
