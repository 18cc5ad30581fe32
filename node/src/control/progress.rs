//! Queues the progress and notes of long work for its command, without ever blocking the work.

use tokio::sync::mpsc;

use super::Reply;
use crate::catalog::work::ReportKind;

/// Progress is dropped while this many replies wait, since later progress supersedes it.
const PROGRESS_MAX: usize = 16;
/// Further slots for notes, which nothing repeats. An import has at most a few for each file and member.
const NOTES_MAX: usize = 4096;

/// A progress callback: the phase or a note, the units done, and the total.
pub(super) type Note = Box<dyn FnMut(&str, u64, u64) + Send>;

pub(super) fn channel() -> (Note, mpsc::Receiver<Reply>) {
    let (sender, replies) = mpsc::channel(PROGRESS_MAX + NOTES_MAX);
    let note = move |what: &str, done, total| {
        if ReportKind::of(what) == ReportKind::Note || sender.capacity() > NOTES_MAX {
            let _ = sender.try_send(Reply::Progress { what: what.to_owned(), done, total });
        }
    };
    (Box::new(note), replies)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::work::NOTE;

    #[test]
    fn a_slow_reader_misses_progress_but_no_note() {
        let (mut report, mut replies) = channel();
        let what = format!("{NOTE}the model takes images.");
        (0..10_000).for_each(|done| report("hashing", done, 10_000));
        report(&what, 0, 0);
        let read = Vec::from_iter(std::iter::from_fn(|| replies.try_recv().ok()));
        assert_eq!(read[PROGRESS_MAX..], [Reply::Progress { what, done: 0, total: 0 }]);
    }
}
