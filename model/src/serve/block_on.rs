//! Blocks the current thread on a future, without an async runtime.

use std::{
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    thread::{self, Thread},
    time::Instant,
};

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Runs a future to completion on this thread. For synchronous callers; do not call it in an async task.
pub fn block_on<F: Future>(future: F) -> F::Output {
    block_until(future, None, None).expect("there is no deadline")
}

/// Runs a future on this thread until it completes or `deadline` passes. Before `poll_until`, the thread yields instead
/// of parking.
pub(crate) fn block_until<F: Future>(
    future: F,
    deadline: Option<Instant>,
    poll_until: Option<Instant>,
) -> Option<F::Output> {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut context = Context::from_waker(&waker);
    // On a runtime's thread, tokio's channels return `Pending` once the task's cooperative budget is spent. This loop
    // never yields to the runtime, so the budget would never be reset.
    let mut future = pin!(tokio::task::unconstrained(future));
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
            return Some(output);
        }
        match deadline.map(|deadline| deadline.saturating_duration_since(Instant::now())) {
            Some(left) if left.is_zero() => return None,
            _ if poll_until.is_some_and(|until| Instant::now() < until) => thread::yield_now(),
            None => thread::park(),
            Some(left) => thread::park_timeout(left),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ready_channels_do_not_block_on_a_runtime_thread() {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
            for value in 0..1000 {
                let (sender, receiver) = tokio::sync::oneshot::channel();
                sender.send(value).unwrap();
                assert_eq!(block_until(receiver, Some(Instant::now()), None), Some(Ok(value)));
            }
        });
    }
}
