//! The household's machines, and what happens to them during the day. Pure.

use std::ops::Range;

/// The machines' names and memory budgets.
pub(super) const MACHINES: [(&str, u64); 3] = [("desktop", 12 << 30), ("laptop", 6 << 30), ("old-laptop", 2 << 30)];
pub(super) const DESKTOP: usize = 0;
const LAPTOP: usize = 1;
const OLD_LAPTOP: usize = 2;
/// The laptops' slowdown relative to the desktop.
pub(super) const SLOWDOWN: u32 = 4;
pub(super) const HOURS: Range<u8> = 6..24;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Join,
    Start,
    Wake,
    Stop,
    Sleep,
    Crash,
}

/// The day's events as `(hour, machine, action)`. The desktop or the laptop is always on, and either can hold both
/// models.
pub(super) const EVENTS: [(u8, usize, Action); 14] = [
    (7, LAPTOP, Action::Join),
    (8, OLD_LAPTOP, Action::Join),
    (11, OLD_LAPTOP, Action::Stop),
    (12, LAPTOP, Action::Sleep),
    (14, LAPTOP, Action::Wake),
    (15, OLD_LAPTOP, Action::Start),
    (16, LAPTOP, Action::Crash),
    (17, LAPTOP, Action::Start),
    (18, DESKTOP, Action::Sleep),
    (19, DESKTOP, Action::Wake),
    (20, DESKTOP, Action::Stop),
    (21, DESKTOP, Action::Start),
    (22, LAPTOP, Action::Stop),
    (23, OLD_LAPTOP, Action::Sleep),
];

impl Action {
    pub fn verb(self) -> &'static str {
        match self {
            Self::Join => "joins",
            Self::Start => "starts",
            Self::Wake => "wakes",
            Self::Stop => "stops",
            Self::Sleep => "sleeps",
            Self::Crash => "crashes",
        }
    }
}

/// The machines that are on once the event of `hour` has happened.
pub(super) fn awake(hour: u8) -> impl Iterator<Item = usize> {
    (0..MACHINES.len()).filter(move |&machine| {
        match EVENTS.iter().rfind(|(at, subject, _)| *at <= hour && *subject == machine) {
            Some((.., action)) => matches!(action, Action::Join | Action::Start | Action::Wake),
            None => machine == DESKTOP,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_that_can_hold_the_models_is_always_on() {
        assert!(HOURS.into_iter().all(|hour| awake(hour).any(|machine| machine != OLD_LAPTOP)));
        assert_eq!([6, 10, 13, 20].map(|hour| awake(hour).count()), [1, 3, 1, 2]);
    }
}
