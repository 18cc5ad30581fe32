//! Queues the progress and notes of long work for its command, without ever blocking the work.

use tokio::sync::mpsc;

use super::Reply;
use crate::catalog::progress::Report;

/// Progress is dropped while this many replies wait, since later progress supersedes it.
const PROGRESS_MAX: usize = 16;
/// Further slots for notes, which nothing repeats. An import has at most a few for each file and member.
const NOTES_MAX: usize = 4096;

pub(super) type Reporter = Box<dyn FnMut(Report) + Send>;

pub(super) fn channel() -> (Reporter, mpsc::Receiver<Reply>) {
    let (sender, replies) = mpsc::channel(PROGRESS_MAX + NOTES_MAX);
    let queue = move |report: Report| {
        if matches!(report, Report::Note(_)) || sender.capacity() > NOTES_MAX {
            let _ = sender.try_send(report.into());
        }
    };
    (Box::new(queue), replies)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::progress::Phase;

    #[test]
    fn a_slow_reader_misses_progress_but_no_note() {
        let (mut report, mut replies) = channel();
        let note = Report::Note("the model takes images.".into());
        (0..10_000).for_each(|done| report(Report::step(&Phase::new("hashing"), done, 10_000)));
        report(note.clone());
        let read = Vec::from_iter(std::iter::from_fn(|| replies.try_recv().ok()));
        assert_eq!(read[PROGRESS_MAX..], [Reply::from(note)]);
    }
}
