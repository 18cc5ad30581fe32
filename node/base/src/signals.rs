//! Stop signals and graceful exit for `coel` and `coel-testnet`.
