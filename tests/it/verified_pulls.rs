//! Pulls are checked against published hashes.
