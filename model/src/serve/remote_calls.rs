//! Tracks peers' expert calls that wait for experts from disk.
//!
//! Every call gets one reply, with outputs in call order. With [`PENDING_MAX`] calls waiting, the compute thread stops
//! taking jobs, which applies backpressure.

use coel_common::{CHUNK_ROWS, PAGED_CHUNK_ROWS_MAX};

use super::{
    error::EngineError,
    executor::{Executor, PendingCall},
    jobs::{JOBS_MAX, JobReply},
    requests::RemoteCall,
    results::Computed,
};

/// The most waiting calls. The calls of one long chunk leave room for a full job queue.
const PENDING_MAX: usize = JOBS_MAX + PAGED_CHUNK_ROWS_MAX / CHUNK_ROWS;

#[derive(Default)]
pub(super) struct RemoteCalls(Vec<(PendingCall, JobReply<Computed>)>);

impl RemoteCalls {
    pub(super) fn are_full(&self) -> bool {
        self.0.len() >= PENDING_MAX
    }

    /// Starts a call, and replies at once if its experts are in memory.
    pub(super) fn take(&mut self, call: RemoteCall, reply: JobReply<Computed>, executor: &mut Executor) {
        match executor.begin_call(call) {
            Ok(pending) => {
                self.0.push((pending, reply));
                self.step(self.0.len() - 1, executor);
            }
            Err(error) => answer(reply, Err(error)),
        }
    }

    /// Advances every waiting call.
    pub(super) fn step_all(&mut self, executor: &mut Executor) {
        let mut index = 0;
        while index < self.0.len() {
            let was_removed = self.step(index, executor);
            if !was_removed {
                index += 1;
            }
        }
    }

    /// Advances one call, and returns whether it finished and was removed. It stays in the list while it runs, so that
    /// a panic fails it with the others.
    fn step(&mut self, index: usize, executor: &mut Executor) -> bool {
        let (pending, reply) = &mut self.0[index];
        let done = if reply.is_closed() { Ok(true) } else { executor.step_call(pending) };
        if let Ok(false) = done {
            return false;
        }
        let (mut pending, reply) = self.0.remove(index);
        executor.end_call(&mut pending);
        answer(reply, done.map(|_| pending.finish()));
        true
    }

    /// Fails all calls. The caller must release their claims.
    pub(super) fn fail_all(&mut self, error: impl Fn() -> EngineError) {
        for (_, reply) in std::mem::take(&mut self.0) {
            answer(reply, Err(error()));
        }
    }
}

/// Sends a reply, ignoring a dropped receiver.
fn answer(reply: JobReply<Computed>, result: Result<Computed, EngineError>) {
    let _ = reply.send(result);
}
