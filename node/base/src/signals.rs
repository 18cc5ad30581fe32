//! How `coel` and `coel-testnet` learn that they are to stop, and how they end after cleaning up.

pub use coel_os::signals::{Stop, StopSignals, is_stdout_closed};
