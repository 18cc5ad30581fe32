//! Remembers which files could be decoded, because clients send a conversation's images again on every turn.

use std::{collections::VecDeque, sync::Mutex};

use coel_os::sync::lock;

use crate::file::{Image, ImageError};

/// Enough for 64 conversations with the most images that a prompt may have.
const VERDICTS_MAX: usize = 4096;

type Verdict = Result<(), ImageError>;

/// By the image's hash, the newest first. A verdict depends only on the file, so all models share it.
static VERDICTS: Mutex<VecDeque<([u8; 32], Verdict)>> = Mutex::new(VecDeque::new());

impl Image {
    /// Whether the pixels can be decoded, if this process has learned that recently.
    pub fn verdict(&self) -> Option<Verdict> {
        let verdicts = lock(&VERDICTS);
        verdicts.iter().find(|(hash, _)| *hash == self.hash()).map(|(_, verdict)| verdict.clone())
    }

    /// Decodes the pixels for a [verdict](Self::verdict), which takes up to [`decode_bytes`](Self::decode_bytes).
    pub fn verify(&self) {
        self.record(self.samples().map(drop));
    }

    /// Takes the verdict from the message of another node's failure to encode the image, if damage was the cause.
    pub fn record_failure(&self, message: &str) {
        let damaged_prefix = ImageError::Damaged(String::new()).to_string();
        if let Some(why) = message.strip_prefix(&damaged_prefix) {
            self.record(Err(ImageError::Damaged(why.into())));
        }
    }

    fn record(&self, verdict: Verdict) {
        let mut verdicts = lock(&VERDICTS);
        verdicts.truncate(VERDICTS_MAX - 1);
        verdicts.push_front((self.hash(), verdict));
    }
}
