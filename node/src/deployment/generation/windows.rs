//! Verifies a completion's speculative draft tokens on its backend, and counts only the accepted rows towards its
//! usage.

use coel_api::service::ServiceError;
use coel_base::system::run_blocking;
use coel_model::speculation::{DraftCounts, Speculation, Window};
use coel_model::text::query::Verdict;

use super::backend::{Backend, Local, Staged, Step};
use super::completion::Completion;
use super::internal;

/// The number of (row, expert) pairs that a draft window computed.
#[derive(Default)]
pub(super) struct Pairs {
    local: u64,
    remote: u64,
    /// The remote pairs of each row. The entry of the first row, which is always kept, is 0. `None` for stages, which
    /// report only totals.
    by_row: Option<Vec<u64>>,
}

impl Pairs {
    /// The local and remote pairs of the first `kept` of the window's `rows`. Without per-row counts, the totals are
    /// prorated.
    fn share(&self, kept: usize, rows: usize) -> (u64, u64) {
        let share = |pairs: u64| pairs.saturating_mul(kept as u64) / rows as u64;
        let remote = match &self.by_row {
            Some(by_row) => self.remote - by_row.iter().skip(kept).sum::<u64>(),
            None => share(self.remote),
        };
        let total = share(self.local.saturating_add(self.remote));
        (total.saturating_sub(remote), remote)
    }
}

/// The result of verifying a draft window.
pub(super) enum Verification {
    Done(Verdict, Pairs),
    /// The drafts could not be computed. The backend keeps its final tokens, and an ordinary decode step follows.
    Refused,
    /// The backend must be reopened.
    Lost,
}

impl Completion {
    pub(super) fn speculation(&self) -> Speculation {
        if !self.node.speculates {
            return Speculation::off();
        }
        let drafter = self.node.draft.as_ref().and_then(|draft| draft.drafter(&self.meta.text.tokenizer, self.owner));
        let on = || Speculation::on().without(self.images.placeholder);
        drafter.map_or_else(on, |drafter| on().with_drafter(drafter))
    }

    /// Verifies one draft window on a local session.
    pub(super) async fn verify_locally(
        &mut self,
        local: &mut Local,
        tokens: &[u32],
        mut windows: Vec<Window>,
    ) -> Result<Verification, ServiceError> {
        let window = windows.pop().expect("a session is given one window at a time");
        let rows = &tokens[window.positions.clone()];
        let step = Step::Window(window.query.verify(window.verified));
        let (advanced, sampled) = match self.step(local, rows, step).await {
            Ok(Some(stepped)) => stepped,
            // A missing expert is not an error here, because only a draft token may have needed it. An ordinary decode
            // step follows, and waits or fails if it needs that expert too.
            Err(ServiceError::MissingExperts(_)) => return Ok(Verification::Refused),
            Ok(None) => return Ok(Verification::Lost),
            Err(error) => return Err(error),
        };
        let by_row = Some(sampled.iter().map(|row| row.pairs_elsewhere).collect());
        let tokens = tokens.to_vec();
        let (verdict, window) = run_blocking(move || (window.judge(&tokens, &sampled), window)).await;
        let mut verdict = verdict.map_err(|error| internal(&error))?;
        window.propose(&mut local.session, &mut verdict).await;
        Ok(Verification::Done(verdict, Pairs { local: advanced.pairs_here, remote: advanced.pairs_elsewhere, by_row }))
    }

    /// Sends `windows` to the stages, and waits for the verdict on the oldest one in flight.
    pub(super) async fn verify_on_stages(
        &mut self,
        staged: &mut Staged,
        tokens: &[u32],
        windows: Vec<Window>,
    ) -> Result<Verification, ServiceError> {
        for Window { positions, verified, query } in windows {
            staged.client.send(positions.start, &tokens[positions], Some(verified), query);
        }
        let Some(reply) = self.receive(staged, tokens.len()).await? else {
            return Ok(if staged.client.outdone.is_cancelled() { Verification::Lost } else { Verification::Refused });
        };
        let verdict = reply.answer.into_verdict().ok_or_else(|| internal(&"the last stage returned no token"))?;
        Ok(Verification::Done(verdict, Pairs { local: reply.pairs_local, remote: reply.pairs_remote, by_row: None }))
    }

    /// Marks `tokens`, which start at `position`, as final, so that an ordinary decode step continues after them.
    pub(super) fn keep(&self, backend: &mut Backend, position: usize, tokens: &[u32]) -> Result<(), ServiceError> {
        let end = position + tokens.len();
        match backend {
            Backend::Staged(staged) => {
                staged.position = end;
                staged.is_unconfirmed = true;
            }
            Backend::Local(local) => {
                local.session.confirm(end);
                local.session.truncate(end).map_err(|error| internal(&error))?;
                if let Some(client) = &local.client {
                    client.note_computed(position, tokens);
                }
                self.node.traffic.note_routes(&local.session.take_decoded_routes());
            }
        }
        Ok(())
    }

    pub(super) fn count_window(&mut self, pairs: &Pairs, kept: usize, rows: usize, drafts: DraftCounts) {
        let (local, remote) = pairs.share(kept, rows);
        self.count_rows(0, local, remote);
        self.node.metrics.rows_rejected.inc_by(pairs.remote - remote);
        self.drafts += drafts;
        self.node.metrics.tokens_drafted.inc_by(drafts.drafted as u64);
        self.node.metrics.tokens_accepted.inc_by(drafts.accepted as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_pairs_of_accepted_rows_are_counted() {
        let pairs = Pairs { local: 6, remote: 6, by_row: Some(vec![0, 0, 2]) };
        assert_eq!([1, 2, 3].map(|kept| pairs.share(kept, 3)), [(0, 4), (4, 4), (6, 6)]);
        assert_eq!(Pairs { by_row: None, ..pairs }.share(1, 3), (2, 2));
    }
}
