//! Derives an Ed25519 key pair from an invite's token. The log stores the public key, its *verifier*, and a joiner
//! signs the handshake with the private key. A copy of the log can therefore check a proof, but cannot make one.

use coel_store::TokenHash;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};

const KEY_CONTEXT: &str = "coel invite signing key 1";
const SIGNATURE_BYTES: usize = 64;

fn key_pair(token: &[u8; 16]) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&blake3::derive_key(KEY_CONTEXT, token)).expect("any 32 bytes are a seed")
}

/// The key under which the log stores the invite with this token.
pub fn invite_verifier(token: &[u8; 16]) -> TokenHash {
    TokenHash(key_pair(token).public_key().as_ref().try_into().expect("a public key has 32 bytes"))
}

/// A signature, and the invite that it claims to be made with.
#[derive(Debug, Clone, Copy)]
pub struct Signature {
    verifier: TokenHash,
    bytes: [u8; SIGNATURE_BYTES],
}

impl Signature {
    pub fn sign(token: &[u8; 16], message: &[u8]) -> Self {
        let bytes = key_pair(token).sign(message).as_ref().try_into().expect("a signature has 64 bytes");
        Self { verifier: invite_verifier(token), bytes }
    }

    /// The verifier of the invite whose holder has signed `message`. `None` if the signature is invalid.
    pub fn signer(&self, message: &[u8]) -> Option<TokenHash> {
        UnparsedPublicKey::new(&ED25519, self.verifier.0).verify(message, &self.bytes).ok()?;
        Some(self.verifier)
    }

    pub fn encode(&self) -> Vec<u8> {
        [&self.verifier.0[..], &self.bytes].concat()
    }

    pub fn decode(encoded: &[u8]) -> Option<Self> {
        let (verifier, bytes) = encoded.split_first_chunk()?;
        Some(Self { verifier: TokenHash(*verifier), bytes: bytes.try_into().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_names_its_invite_unless_any_byte_is_changed_or_missing() {
        let token = [7; 16];
        let encoded = Signature::sign(&token, b"handshake").encode();
        let signer = |encoded: &[u8], message: &[u8]| Signature::decode(encoded)?.signer(message);
        assert_eq!(signer(&encoded, b"handshake"), Some(invite_verifier(&token)));
        assert_eq!(signer(&encoded, b"another handshake"), None);
        for at in 0..encoded.len() {
            let mut changed = encoded.clone();
            changed[at] ^= 1;
            assert_eq!([signer(&changed, b"handshake"), signer(&encoded[..at], b"handshake")], [None, None], "{at}");
        }
    }
}
