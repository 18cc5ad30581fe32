//! Derives the names and keys of records from token prefixes, and encrypts with them.
//!
//! Names, keys and tags use separate BLAKE3 contexts, so a stored name or tag reveals nothing of a key.

use std::fmt;

use blake3::Hasher;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

/// The authentication tag and the nonce that follow a record's ciphertext.
pub(crate) const TRAILER_BYTES: usize = NONCE_LEN + 16;

pub(super) type Hash = [u8; 32];

/// A hash chain over pages of tokens. It is secret, since keys derive from it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Prefix {
    chain: Hash,
    tokens: usize,
}

impl Prefix {
    pub(crate) const EMPTY: Self = Self { chain: [0; 32], tokens: 0 };

    /// This prefix, followed by one `page`.
    #[must_use]
    pub(crate) fn then(&self, page: &[u32]) -> Self {
        let bytes = Vec::from_iter(page.iter().flat_map(|token| token.to_le_bytes()));
        Self { chain: blake3::keyed_hash(&self.chain, &bytes).into(), tokens: self.tokens + page.len() }
    }

    pub(crate) fn tokens(&self) -> usize {
        self.tokens
    }

    /// Identifies the prefix on every node, whichever layers that node runs.
    pub(super) fn tag(&self, model: &Hash) -> u64 {
        short(Hasher::new_derive_key("coel prompt cache 1 tag").update(model).update(&self.chain))
    }
}

impl fmt::Debug for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Prefix({} tokens)", self.tokens)
    }
}

/// The first 64 bits of a hash.
pub(super) fn short(hasher: &Hasher) -> u64 {
    let mut bytes = [0; 8];
    hasher.finalize_xof().fill(&mut bytes);
    u64::from_le_bytes(bytes)
}

/// Identifies the series of records that hold one layer's data for successive parts of a prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Track {
    pub(crate) layer: u16,
    /// A hash of everything that the data depends on, except the model and the tokens.
    pub(crate) identity: Hash,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A run of full pages.
    Pages = 0,
    /// Everything besides pages that a session needs to resume at one position.
    State = 1,
}

/// The inputs of a record's name and key.
pub(super) struct Address<'a> {
    pub(super) model: &'a Hash,
    pub(super) kind: Kind,
    pub(super) end: &'a Prefix,
    pub(super) track: &'a Track,
}

impl Address<'_> {
    fn derive(&self, context: &str) -> Hash {
        let mut hasher = Hasher::new_derive_key(context);
        hasher.update(self.model).update(&self.track.identity).update(&self.end.chain);
        hasher.update(&self.track.layer.to_le_bytes()).update(&[self.kind as u8]).finalize().into()
    }

    pub(super) fn name(&self) -> Hash {
        self.derive("coel prompt cache 1 name")
    }

    fn key(&self) -> LessSafeKey {
        let key = UnboundKey::new(&CHACHA20_POLY1305, &self.derive("coel prompt cache 1 key"));
        LessSafeKey::new(key.expect("the cipher takes 256 bits"))
    }

    /// Encrypts `data` in place, and returns the record's trailer. `start` is the record's first token position, which
    /// is authenticated too. `nonce` must be random, since one address can be written with different data.
    pub(super) fn seal(&self, start: usize, nonce: [u8; NONCE_LEN], data: &mut [u8]) -> Option<Vec<u8>> {
        let start = Aad::from((start as u64).to_le_bytes());
        let tag = self.key().seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), start, data).ok()?;
        Some([tag.as_ref(), &nonce[..]].concat())
    }

    /// Decrypts a record with its trailer. `None` if it is damaged, or has another address or `start`.
    pub(super) fn open(&self, start: usize, mut record: Vec<u8>) -> Option<Vec<u8>> {
        let (sealed, nonce) = record.split_last_chunk_mut::<NONCE_LEN>()?;
        let start = Aad::from((start as u64).to_le_bytes());
        let length = self.key().open_in_place(Nonce::assume_unique_for_key(*nonce), start, sealed).ok()?.len();
        record.truncate(length);
        Some(record)
    }
}
