//! Plans the verification windows of one completion, and tracks those in flight.
//!
//! Windows in flight are contiguous. The oldest starts with the last verified token, and all other rows are drafts. The
//! first row of a later window is checked against the last sample of the window before it.

use std::{
    collections::VecDeque,
    ops::{AddAssign, Range},
    time::{Duration, Instant},
};

use coel_kernels::tally::{Tallied, Tally};

use super::{
    acceptance::Acceptance,
    costs::{Costs, Measurements, Pass},
    drafter::{DraftRequest, Drafter, Mtp},
    lookup::Lookup,
    verifier::{Verifier, Window},
};
use crate::text::{
    grammar::Allowed,
    query::{Verdict, WINDOW_ROWS_MAX},
    sampling::Choice,
    sequence::Sequence,
};

/// The most windows in flight: enough to keep a pipeline of a few stages busy over slow links.
const WINDOWS_MAX: usize = 8;
/// Speculation is off above this many sessions. A batch then already amortizes its weight reads, so a draft costs about
/// as much as a token.
const LOAD_MAX: usize = 4;
/// If lookup's first draft is at least this likely to be accepted, the draft model or MTP layer is not asked.
const CONFIDENT: f32 = 0.75;
/// The probability below which each drafter stops drafting. The floor for lookup is lower, because lookup is nearly
/// free.
const FLOORS: [f32; 2] = [0.05, 0.3];
/// A window's logits are copied on their way from the kernels to the sampler.
const LOGITS_COPIES: usize = 2;
/// The indices of the drafters. The model is a draft model or the MTP layer.
const LOOKUP: usize = 0;
const MODEL: usize = 1;

/// Drafts that were sent for verification, cancelled ones included, and those that became tokens of the reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DraftCounts {
    pub drafted: usize,
    pub accepted: usize,
}

impl AddAssign for DraftCounts {
    fn add_assign(&mut self, other: Self) {
        self.drafted += other.drafted;
        self.accepted += other.accepted;
    }
}

/// A draft that follows the verified tokens.
#[derive(Clone, Copy)]
struct Guess {
    token: u32,
    /// The drafter's probability.
    stated: f32,
    drafter: usize,
}

#[derive(Clone, Copy)]
struct Shape {
    rows: usize,
    /// The number of MTP drafts to return with the window's verdict. These drafts continue from the window's last
    /// sampled token, so no other window can be sent before that verdict arrives.
    proposals: usize,
}

/// The pass that is being timed.
struct Timed {
    rows: usize,
    /// `None` if it was queued behind another window.
    sent_at: Option<Instant>,
    proposing: Duration,
}

/// The speculative decoding state of one completion.
pub struct Speculation {
    is_on: bool,
    uses_mtp: bool,
    excluded: Option<u32>,
    clock: fn() -> Instant,
    drafters: [Box<dyn Drafter>; 2],
    /// How often each drafter's drafts are accepted.
    records: [Acceptance; 2],
    measurements: Measurements,
    /// The costs as of the latest plan. `None` if that plan could not speculate.
    costs: Option<Costs>,
    timed: Option<Timed>,
    /// The `verified` tokens, then the drafts in flight.
    tokens: Vec<u32>,
    verified: usize,
    /// The drafts in flight, then those that were not worth sending. Both kinds are scored against the samples.
    guesses: VecDeque<Guess>,
    in_flight: VecDeque<Shape>,
    planned: Vec<Shape>,
    logits: Tally,
    counts: DraftCounts,
}

impl Speculation {
    pub fn off() -> Self {
        Self { is_on: false, ..Self::on() }
    }

    /// Enables speculation with suffix lookup, and with the MTP layer if the backend has one.
    pub fn on() -> Self {
        Self {
            is_on: true,
            uses_mtp: true,
            excluded: None,
            clock: Instant::now,
            drafters: [Box::new(Lookup::default()), Box::new(Mtp::default())],
            records: Default::default(),
            measurements: Measurements::default(),
            costs: None,
            timed: None,
            tokens: Vec::new(),
            verified: 0,
            guesses: VecDeque::new(),
            in_flight: VecDeque::new(),
            planned: Vec::new(),
            logits: Tally::new(Tallied::Logits, 0),
            counts: DraftCounts::default(),
        }
    }

    /// `drafter` takes the place of the MTP layer.
    #[must_use]
    pub fn with_drafter(mut self, drafter: Box<dyn Drafter>) -> Self {
        self.drafters[MODEL] = drafter;
        self.uses_mtp = false;
        self
    }

    /// Times passes and drafters with `clock`. With a simulated clock, the windows of a request are deterministic.
    #[must_use]
    pub fn with_clock(self, clock: fn() -> Instant) -> Self {
        Self { clock, ..self }
    }

    /// Never drafts `token`, such as an image's placeholder, which lookup would copy from the prompt.
    #[must_use]
    pub fn without(self, token: Option<u32>) -> Self {
        Self { excluded: token, ..self }
    }

    pub(crate) fn is_on(&self) -> bool {
        self.is_on
    }

    /// Whether no window is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// The positions of the oldest window in flight.
    pub(crate) fn oldest(&self) -> Option<Range<usize>> {
        self.in_flight.front().map(|oldest| self.verified - 1..self.verified - 1 + oldest.rows)
    }

    /// The verified tokens, then the drafts in flight. [`plan`](Self::plan) brings this list up to date.
    pub(crate) fn tokens(&self) -> &[u32] {
        &self.tokens
    }

    /// Returns and resets the counts.
    pub(crate) fn take_counts(&mut self) -> DraftCounts {
        std::mem::take(&mut self.counts)
    }

    /// Discards the windows in flight and the cost measurements, as needed when the backend is replaced.
    pub(crate) fn restart(&mut self) {
        self.in_flight.clear();
        self.guesses.clear();
        self.tokens.truncate(self.verified);
        self.timed = None;
        self.measurements = Measurements::default();
    }

    fn drafts_in_flight(&self) -> usize {
        self.tokens.len() - self.verified
    }

    fn chance(&self, guess: &Guess) -> f32 {
        self.records[guess.drafter].chance(guess.stated)
    }

    /// Drafts more tokens, splits them into new windows, and returns the tokens of those windows' rows.
    /// [`send`](Self::send) must follow.
    pub(crate) async fn plan(&mut self, sequence: &Sequence, verifier: Option<Verifier>) -> Vec<u32> {
        self.tokens.extend(sequence.tokens().get(self.tokens.len()..).unwrap_or_default());
        self.verified = sequence.tokens().len();
        self.costs = None;
        if !is_decoding(sequence) {
            self.restart();
        }
        self.guesses.truncate(self.drafts_in_flight());
        let Some(verifier) = verifier else { return Vec::new() };
        self.measure(&verifier);
        if verifier.load <= LOAD_MAX {
            self.costs = self.measurements.costs(verifier.load, verifier.stages.is_some());
        }
        let Some(costs) = self.costs else { return Vec::new() };
        if !self.may_send(costs, self.guesses.len()) {
            return Vec::new();
        }
        // The last token of a reply is sampled, but never fed back to the model.
        let end = verifier.capacity.min(sequence.window_tokens_max() - 1);
        let room = end.saturating_sub(self.verified).min(verifier.unverified_max / verifier.load.max(1));
        if room <= self.guesses.len() {
            return Vec::new();
        }
        let drafts_max = if verifier.stages.is_some() { room } else { room.min(WINDOW_ROWS_MAX) };
        // Draft one extra token, to tell whether another window could follow the last one.
        let count = drafts_max + 1 - self.guesses.len();
        let guesses = self.draft(costs, count).await;
        let is_usable = |it: &Guess| {
            (it.token as usize) < verifier.vocab
                && !sequence.tokenizer().is_eos(it.token)
                && Some(it.token) != self.excluded
        };
        self.guesses.extend(guesses.into_iter().take_while(is_usable));
        let drafts = self.split(costs, &verifier, room);
        if self.is_idle() && matches!(self.planned[..], [Shape { rows: 1, proposals: 0 }]) {
            // A lone window without drafts or proposals is just an ordinary step.
            return Vec::new();
        }
        // Only the oldest window starts with the last verified token.
        let first = if self.is_idle() { self.tokens.last().copied() } else { None };
        first.into_iter().chain(self.guesses.range(drafts).map(|guess| guess.token)).collect()
    }

    fn measure(&mut self, verifier: &Verifier) {
        let Some(Timed { rows, sent_at, proposing }) = self.timed.take() else { return };
        let latency = sent_at.map(|sent_at| (self.clock)() - sent_at);
        // Without timings of the stages, the whole latency counts as one stage.
        let Some((compute, slowest)) = verifier.stages.or(latency.zip(latency)) else { return };
        let without_proposing = |time: Duration| time.saturating_sub(proposing).as_secs_f32();
        let pass = Pass {
            rows,
            compute: without_proposing(compute),
            slowest: without_proposing(slowest),
            latency: latency.map(without_proposing),
        };
        self.measurements.add(pass, verifier.load);
    }

    /// Whether to send another window. `guesses` is the number of leading drafts that must be accepted for that window
    /// to be useful.
    fn may_send(&self, costs: Costs, guesses: usize) -> bool {
        let windows = || self.in_flight.iter().chain(&self.planned);
        let Some(last) = windows().next_back() else { return true };
        let rows: Vec<_> = windows().map(|window| window.rows).collect();
        let reach = self.guesses.range(..guesses).map(|guess| self.chance(guess)).product();
        last.proposals == 0 && rows.len() < WINDOWS_MAX && costs.may_follow(&rows, reach)
    }

    /// Drafts by lookup and, if worthwhile, also with the model. Returns whichever list of drafts is expected to yield
    /// more accepted tokens.
    async fn draft(&mut self, costs: Costs, count: usize) -> Vec<Guess> {
        let from_lookup = self.ask(LOOKUP, count).await;
        let wanted = if self.uses_mtp { count } else { self.records[MODEL].wanted(costs, self.verified).min(count) };
        if wanted == 0 || from_lookup.first().is_some_and(|guess| self.chance(guess) >= CONFIDENT) {
            return from_lookup;
        }
        let began = (self.clock)();
        let from_model = self.ask(MODEL, wanted).await;
        if !self.uses_mtp {
            self.records[MODEL].note_call(
                costs,
                self.verified,
                from_model.len(),
                ((self.clock)() - began).as_secs_f32(),
            );
        }
        // The expected number of accepted drafts: each counts only if all before it are accepted.
        let expected = |all: &[Guess]| all.iter().rfold(0.0, |later, guess| self.chance(guess) * (1.0 + later));
        if expected(&from_model) > expected(&from_lookup) { from_model } else { from_lookup }
    }

    async fn ask(&mut self, drafter: usize, count: usize) -> Vec<Guess> {
        let request = DraftRequest { tokens: &self.tokens, verified: self.verified, count, floor: FLOORS[drafter] };
        let drafts = self.drafters[drafter].draft(request).await;
        drafts.into_iter().take(count).map(|(token, stated)| Guess { token, stated, drafter }).collect()
    }

    /// Plans windows over the first `room` guesses, and returns the range of guesses that the new windows cover.
    fn split(&mut self, costs: Costs, verifier: &Verifier, room: usize) -> Range<usize> {
        let chances: Vec<_> = self.guesses.iter().map(|guess| self.chance(guess)).collect();
        let room = room.min(chances.len());
        let rows_max = verifier.window_rows_max();
        let has_mtp = self.uses_mtp && verifier.has_mtp;
        let proposals = if has_mtp { self.records[MODEL].wanted(costs, self.verified) } else { 0 };
        let ends_with_mtp_draft = has_mtp && self.guesses.back().is_some_and(|guess| guess.drafter == MODEL);
        let costs = if ends_with_mtp_draft { costs.serial() } else { costs };
        // `covered` counts the guesses in windows so far. `begun` also counts the first row of the next window, if that
        // row is a guess. It is one unless the window is the oldest, which starts with the last verified token.
        let mut covered = self.drafts_in_flight();
        let mut begun = covered + usize::from(!self.is_idle());
        while begun <= room && self.may_send(costs, begun) {
            let rows = costs.best_rows(&chances[begun..], rows_max.min(room - begun + 1), 0.0);
            begun += rows;
            covered = begun - 1;
            let lookup_continues =
                !ends_with_mtp_draft && chances.get(covered).is_some_and(|chance| *chance >= CONFIDENT);
            self.planned.push(Shape { rows, proposals: if lookup_continues { 0 } else { proposals } });
        }
        let rows: usize = self.in_flight.iter().chain(&self.planned).map(|shape| shape.rows).sum();
        self.logits.set(LOGITS_COPIES * rows * verifier.vocab * size_of::<f32>());
        self.drafts_in_flight()..covered
    }

    /// Returns the planned windows, cut to the rows for which there are `masks`, and records them as in flight. If no
    /// window is in flight afterwards, the caller runs an ordinary step.
    pub(crate) fn send(&mut self, sequence: &Sequence, masks: Vec<Option<Allowed>>) -> Vec<Window> {
        let sent_at = self.is_idle().then(self.clock);
        let mut masks = masks.into_iter();
        let mut windows = Vec::new();
        for Shape { rows, proposals } in std::mem::take(&mut self.planned) {
            let rows = rows.min(masks.len());
            if rows == 0 {
                break;
            }
            let sent = self.drafts_in_flight();
            let drafts = rows - usize::from(self.is_idle());
            self.tokens.extend(self.guesses.range(sent..sent + drafts).map(|guess| guess.token));
            self.counts.drafted += drafts;
            self.in_flight.push_back(Shape { rows, proposals });
            let query = sequence.window_query(masks.by_ref().take(rows).collect(), proposals);
            let positions = self.tokens.len() - rows..self.tokens.len();
            windows.push(Window { positions, verified: self.verified, query });
        }
        let rows = self.in_flight.front().map_or(1, |oldest| oldest.rows);
        self.timed = is_decoding(sequence).then_some(Timed { rows, sent_at, proposing: Duration::ZERO });
        windows
    }

    /// Takes the verdict on the oldest window, and returns the next tokens of the reply.
    pub(crate) fn receive(&mut self, verdict: Verdict) -> Vec<Choice> {
        let Verdict { mut choices, proposed, proposing } = verdict;
        let Shape { rows, proposals } =
            self.in_flight.pop_front().expect("a verdict arrives only for a window in flight");
        let drafts = choices.iter().zip(&self.tokens[self.verified..]);
        let accepted = drafts.take_while(|(choice, draft)| choice.token == **draft).count().min(rows);
        choices.truncate(rows.min(accepted + 1));
        if accepted < rows {
            // The later windows, if any, continue from a rejected draft.
            self.in_flight.clear();
            self.tokens.truncate(self.verified + accepted);
        }
        if let Some(timed) = &mut self.timed {
            timed.proposing = proposing;
        }
        if let Some(costs) = self.costs
            && proposals > 0
        {
            self.records[MODEL].note_call(costs, self.verified, proposed.len(), proposing.as_secs_f32());
            self.drafters[MODEL].offer(self.verified + choices.len(), proposed);
        }
        choices
    }

    /// Notes the next token of the reply, from a verdict or from an ordinary step.
    pub(crate) fn accept(&mut self, token: u32) {
        if let Some(guess) = self.guesses.pop_front() {
            self.records[guess.drafter].note_draft(guess.stated, guess.token == token);
        }
        if self.drafts_in_flight() > 0 {
            self.counts.accepted += 1;
            self.verified += 1;
        }
    }
}

/// Whether the backend has cached every token but the latest one of the reply.
fn is_decoding(sequence: &Sequence) -> bool {
    sequence.next_input().len() == 1 && !sequence.completion().is_empty()
}
