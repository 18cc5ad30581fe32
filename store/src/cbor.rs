//! CBOR encoding and decoding.
//!
//! serde_cbor is unmaintained, so it is confined to these three functions. Untrusted input never causes a panic or an
//! allocation out of proportion to its length, and trailing bytes are rejected. The length limit is checked before
//! decoding, and the decoder limits nesting to 128 levels.
//!
//! Encoding is deterministic for this project's types: structs in field order, `BTreeMap`s in key order, and definite
//! lengths. Hashes of encoded values rely on that.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// A failure to decode or encode.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CborError {
    /// The input exceeds the length limit.
    #[error("{bytes} bytes are more than the {limit} allowed here")]
    TooLong {
        /// The input's length.
        bytes: usize,
        /// The limit.
        limit: usize,
    },
    /// Not the expected value, or not CBOR at all.
    #[error("malformed CBOR: {0}")]
    Malformed(String),
    /// The value cannot be encoded.
    #[error("not encodable as CBOR: {0}")]
    Unencodable(String),
}

/// `value` as CBOR.
pub fn to_vec<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, CborError> {
    serde_cbor::to_vec(&value).map_err(|error| CborError::Unencodable(error.to_string()))
}

/// Writes `value` as CBOR, without allocating.
pub fn to_writer<T: Serialize + ?Sized>(to: impl std::io::Write, value: &T) -> Result<(), CborError> {
    serde_cbor::to_writer(to, &value).map_err(|error| CborError::Unencodable(error.to_string()))
}

/// Decodes a value from exactly these bytes, of which at most `limit` are accepted.
pub fn from_slice<T: DeserializeOwned>(bytes: &[u8], limit: usize) -> Result<T, CborError> {
    if bytes.len() > limit {
        return Err(CborError::TooLong { bytes: bytes.len(), limit });
    }
    decode(bytes).map_err(|error| CborError::Malformed(error.to_string()))
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, erased_serde::Error> {
    let mut decoder = serde_cbor::Deserializer::from_slice(bytes);
    // Type erasure compiles the decoder once. Monomorphizing it per type and field took two thirds of this crate's
    // build time.
    let value = erased_serde::deserialize(&mut <dyn erased_serde::Deserializer>::erase(&mut decoder))?;
    decoder.end().map_err(serde::de::Error::custom)?;
    Ok(value)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn oversized_input_and_trailing_bytes_are_refused() {
        let bytes = to_vec(&7u32).unwrap();
        assert_eq!(from_slice::<u32>(&bytes, 1), Ok(7));
        assert_eq!(from_slice::<u32>(&[0, 0], 1), Err(CborError::TooLong { bytes: 2, limit: 1 }));
        assert_matches!(from_slice::<u32>(&[0, 0], 2), Err(CborError::Malformed(_)));
        assert_matches!(from_slice::<u32>(&[], 2), Err(CborError::Malformed(_)));
    }

    #[test]
    fn a_huge_declared_length_is_an_error_not_an_allocation() {
        // An array, a byte string and a text that claim 2^63 elements.
        for head in [0x9b, 0x5b, 0x7b] {
            let mut bytes = vec![head];
            bytes.extend((1u64 << 63).to_be_bytes());
            assert!(from_slice::<Vec<u64>>(&bytes, 64).is_err());
            assert!(from_slice::<String>(&bytes, 64).is_err());
            assert!(from_slice::<crate::Peer>(&bytes, 64).is_err());
        }
    }

    #[test]
    fn deep_nesting_is_an_error_not_a_stack_overflow() {
        #[derive(Debug, serde::Serialize, serde::Deserialize)]
        struct Nest(Vec<Nest>);
        assert!(from_slice::<Nest>(&vec![0x81; 100_000], 1 << 20).is_err());
    }
}
