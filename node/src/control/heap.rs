//! Keeps large futures off the stack of the task that handles a request.

use std::pin::Pin;

/// Boxes a large future. Unlike `Box::pin(make())`, this takes none of the caller's stack, in which unoptimized code
/// keeps copies of each future that it creates for as long as it polls any of them.
pub(super) fn on_heap<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::pin(make())
}
