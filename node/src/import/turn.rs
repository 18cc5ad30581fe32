//! Holds the node's import lock, and reports the running import's progress.

use std::sync::{Arc, Mutex};

use coel_os::sync::lock;

use crate::catalog::imports::{BeginError, ImportGuard, Imports};
use crate::catalog::progress::{Phase, Report};

type Listener = Box<dyn FnMut(Report) + Send>;

/// The import lock. No other import starts until every clone is dropped, including those on other threads.
#[derive(Clone)]
pub(super) struct Turn {
    guard: Arc<ImportGuard>,
    listener: Arc<Mutex<Listener>>,
}

impl Turn {
    /// See [`Imports::begin`].
    pub async fn begin(
        imports: &Imports,
        source: &str,
        mut listener: impl FnMut(Report) + Send + 'static,
    ) -> Result<Self, BeginError> {
        let guard = imports.begin(source, |same| listener(Report::step(&same.what, same.done, same.total))).await?;
        Ok(Self { guard, listener: Arc::new(Mutex::new(Box::new(listener))) })
    }

    /// Reports a step to the command and in the node's status.
    pub fn set(&self, what: &Phase, done: u64, total: u64) {
        self.guard.set(what, done, total);
        self.tell(Report::step(what, done, total));
    }

    /// Sends a report to the command alone.
    pub fn tell(&self, report: Report) {
        lock(&self.listener)(report);
    }

    /// [`Self::set`] as a closure.
    pub fn progress(&self) -> impl FnMut(&Phase, u64, u64) + Send + use<> {
        let turn = self.clone();
        move |what, done, total| turn.set(what, done, total)
    }

    /// Sends a message for the command to print.
    pub fn note(&self, text: &str) {
        self.tell(Report::Note(format!("{text}.")));
    }
}
