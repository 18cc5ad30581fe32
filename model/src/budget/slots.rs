//! Trades slots of recurrent state for experts on a GPU.
//!
//! An offloaded expert slows every request, whereas fewer slots only make further concurrent requests wait.

use coel_common::slots::StateSlots;

/// The sessions that always keep their slots: an agent, a side request, and enough snapshots for both.
const SESSIONS_MIN: usize = 3;

/// A pool of recurrent state that is smaller than its KV cache implies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotCut {
    pub sessions: usize,
    pub freed_bytes: u64,
}

impl SlotCut {
    /// The smallest cut that frees `missing_bytes`, or else the largest allowed. `None` if that frees nothing.
    pub fn choose(slot_bytes: u64, kv_tokens: usize, missing_bytes: u64) -> Option<Self> {
        let usual = StateSlots::for_tokens(kv_tokens);
        let cut = |sessions| {
            let freed_slots = usual.total() - state_slots(kv_tokens, Some(sessions)).total();
            Self { sessions, freed_bytes: slot_bytes * freed_slots as u64 }
        };
        let enough = (SESSIONS_MIN..=usual.sessions()).map(cut).rfind(|cut| cut.freed_bytes >= missing_bytes);
        let chosen = enough.unwrap_or_else(|| cut(SESSIONS_MIN));
        (chosen.freed_bytes > 0).then_some(chosen)
    }
}

/// The slots for a KV cache of `kv_tokens`, with at most `sessions_max` sessions.
pub(crate) fn state_slots(kv_tokens: usize, sessions_max: Option<usize>) -> StateSlots {
    let tokens = match sessions_max {
        Some(sessions) => kv_tokens.min(StateSlots::tokens_for(sessions)),
        None => kv_tokens,
    };
    StateSlots::for_tokens(tokens)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_as_many_slots_are_cut_as_experts_need() {
        let cut = |missing| SlotCut::choose(63, 32_768, missing).map(|cut| (cut.sessions, cut.freed_bytes));
        assert_eq!([0, 189, 190, 15_000].map(cut), [None, Some((7, 189)), Some((6, 378)), Some((3, 945))]);
        assert_eq!(SlotCut::choose(0, 32_768, 1), None, "no recurrent layers");
        assert_eq!(SlotCut::choose(63, 256, 1), None, "already below the minimum");
    }
}
