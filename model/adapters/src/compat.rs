//! Deprecated items of earlier releases.

use coel_weights::config::ModelSpec;

use crate::AdapterError;

/// Always succeeds.
#[deprecated(note = "every family has training and adapters")]
pub fn check_family(_spec: &ModelSpec) -> Result<(), AdapterError> {
    Ok(())
}
