//! Stop signals and graceful exit for `coel` and `coel-testnet`.

pub use coel_os::signals::{Stop, StopSignals, is_stdout_closed};
