//! The compact 11-byte status update that makes up most gossip traffic.
//!
//! It identifies the member and its process by short hashes, so only nodes that already know both can apply it. The
//! others catch up through anti-entropy. All numbers are little-endian.
//!
//! ```text
//!  byte 0   1   2   3 │  4   5  │  6   7  │   8    │   9     │ 10
//!  member's tag       │ process │ version │ compute│ memory  │ bits 0-1 liveness, 2-7 age
//! ```
//!
//! - The *tag* is the last four bytes of the member's peer id.
//! - *Process* is the low 16 bits of the incarnation's hash, and *version* the low 16 bits of the status version.
//! - *Compute* and *memory* are the headroom; 255 means entirely free.
//! - *Liveness* is 0 for up, 1 for suspect, 2 for down. *Age* is in eighths of a second and saturates at 63.

use std::time::Duration;

use bytes::{Buf, BufMut};

use super::liveness::Liveness;
use super::status::Status;

/// Encoded size of one [`News`].
pub const NEWS_BYTES: usize = 11;
const AGE_STEP_MS: u128 = 125;
const AGE_MAX: u8 = 63;

/// A member's status, together with its liveness as reported by its monitors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct News {
    pub member: u32,
    pub process: u16,
    pub version: u16,
    pub status: Status,
    pub liveness: Liveness,
    /// In eighths of a second, at most 63.
    pub age: u8,
}

/// The age in eighths of a second.
pub fn steps(age: Duration) -> u8 {
    u8::try_from(age.as_millis() / AGE_STEP_MS).unwrap_or(AGE_MAX).min(AGE_MAX)
}

impl News {
    pub(crate) fn age_ms(&self) -> u32 {
        u32::from(self.age) * AGE_STEP_MS as u32
    }

    /// Reconstructs the full version: the one nearest to `known` with the same low 16 bits.
    pub(crate) fn version_after(&self, known: u64) -> u64 {
        let ahead = self.version.wrapping_sub(known as u16).cast_signed();
        known.saturating_add_signed(ahead.into())
    }

    pub(crate) fn put(&self, out: &mut impl BufMut) {
        out.put_u32_le(self.member);
        out.put_u16_le(self.process);
        out.put_u16_le(self.version);
        out.put_u16_le(self.status.to_bits());
        out.put_u8(self.liveness as u8 | self.age << 2);
    }

    /// Reads [`NEWS_BYTES`] bytes. `None` if the liveness bits are invalid.
    pub(crate) fn get(bytes: &mut impl Buf) -> Option<News> {
        let member = bytes.get_u32_le();
        let process = bytes.get_u16_le();
        let version = bytes.get_u16_le();
        let status = Status::from_bits(bytes.get_u16_le());
        let last = bytes.get_u8();
        Some(News { member, process, version, status, liveness: Liveness::from_bits(last & 3)?, age: last >> 2 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_as_it_is_documented() {
        let news = News {
            member: 0x0403_0201,
            process: 0x0605,
            version: 0x0807,
            status: Status { memory: 10, compute: 9 },
            liveness: Liveness::Down,
            age: steps(Duration::from_millis(400)),
        };
        let mut bytes = Vec::new();
        news.put(&mut bytes);
        assert_eq!(bytes, [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 2 | 3 << 2]);
        assert_eq!((bytes.len(), News::get(&mut &bytes[..])), (NEWS_BYTES, Some(news)));
        assert_eq!(News::get(&mut &[3; NEWS_BYTES][..]), None);
        assert_eq!((news.age_ms(), steps(Duration::from_secs(3600))), (375, AGE_MAX));
    }

    #[test]
    fn version_is_reconstructed_from_its_low_bits() {
        let of = |version: u64, known| News { version: version as u16, ..NEWS }.version_after(known);
        for known in [1_u64, 70_000, 1 << 40] {
            for version in [known.saturating_sub(5), known, known + 1, known + 30_000] {
                assert_eq!(of(version, known), version);
            }
        }
    }

    const NEWS: News = News {
        member: 1,
        process: 1,
        version: 1,
        status: Status { memory: 0, compute: 0 },
        liveness: Liveness::Up,
        age: 0,
    };
}
