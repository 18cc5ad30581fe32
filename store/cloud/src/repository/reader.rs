//! Streams a range of a file, and resumes after an interrupted response.

use super::Repository;
use crate::error::{Error, Problem};
use crate::limiter::Body;
use crate::retry::Attempts;
use bytes::Bytes;
use std::fmt;
use std::ops::Range;

/// Streams a range of a file, one piece at a time, and resumes after an interrupted response.
///
/// A reader holds a concurrency permit from its first piece to its last. To avoid deadlock, interleave fewer readers
/// than [`Limits::parallel`](crate::Limits::parallel).
pub struct Reader {
    repository: Repository,
    name: String,
    /// The range that remains to be read.
    rest: Range<u64>,
    body: Option<Body>,
    attempts: Attempts,
}

impl Reader {
    pub(crate) fn new(repository: Repository, name: String, range: Range<u64>) -> Self {
        Self { repository, name, rest: range, body: None, attempts: Attempts::default() }
    }

    /// The next piece; none at the end of the range.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        while !self.rest.is_empty() {
            match self.piece().await {
                Ok(bytes) => {
                    self.rest.start += bytes.len() as u64;
                    self.attempts.record_received(bytes.len());
                    return Ok(Some(bytes));
                }
                Err(problem) => {
                    self.body = None;
                    let pause = self.repository.limiter().pause(&mut self.attempts, problem).await;
                    pause.map_err(|problem| self.repository.error(Some(&self.name), problem))?;
                }
            }
        }
        self.body = None;
        Ok(None)
    }

    async fn piece(&mut self) -> Result<Bytes, Problem> {
        let missing = self.rest.end - self.rest.start;
        let body = match &mut self.body {
            Some(body) => body,
            none => {
                none.insert(self.repository.get(&self.name, Some(self.rest.clone()), self.attempts.is_retry()).await?)
            }
        };
        loop {
            match body.next().await? {
                Some(bytes) if bytes.is_empty() => {}
                Some(bytes) if bytes.len() as u64 > missing => {
                    return Err(Problem::TooLong { bytes: bytes.len() as u64, most: missing });
                }
                Some(bytes) => return Ok(bytes),
                None => return Err(Problem::BrokenOff { missing }),
            }
        }
    }
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Reader({} of {}, {:?})", self.name, self.repository.location(), self.rest)
    }
}
