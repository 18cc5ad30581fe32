//! Treats weights that this node fails to read like those of a host that is down. Hosting loads them again, from a
//! peer's copy if need be, and the request waits for that.

use coel_model::nn::batch::DecodeError;
use coel_model::offload::OffloadError;
use coel_model::serve::error::EngineError;
use coel_model::serve::expert_source::SourceError;

/// Turns a failed read into [`SourceError::Unavailable`], and returns any other error unchanged.
pub(crate) fn as_unavailable(error: EngineError) -> EngineError {
    let (layer, experts) = match &error {
        EngineError::Offload(OffloadError::Read { id, .. }) => (id.layer, vec![id.index]),
        // A table of the trunk, so there is no expert to wait for.
        EngineError::Decode(DecodeError::Embedding { .. }) => (0, Vec::new()),
        _ => return error,
    };
    SourceError::Unavailable { layer, experts, why: error.to_string() }.into()
}

#[cfg(test)]
mod tests {
    use coel_weights::layout::ExpertId;
    use coel_weights::memory::ReadError;

    use super::*;

    #[test]
    fn only_failed_reads_are_waited_for() {
        let why = ReadError::Lost { file: "moved.gguf".into() };
        let id = ExpertId { layer: 3, index: 5 };
        let awaited = |error: EngineError| match as_unavailable(error) {
            EngineError::Source(SourceError::Unavailable { layer, experts, why }) => {
                assert!(why.contains("moved.gguf"), "{why}");
                Some((layer, experts))
            }
            _ => None,
        };
        assert_eq!(awaited(OffloadError::Read { id, why: why.clone() }.into()), Some((3, vec![5])));
        assert_eq!(awaited(DecodeError::Embedding { token: 1, why }.into()), Some((0, Vec::new())));
        assert_eq!(awaited(OffloadError::Memory { id, why: String::new() }.into()), None);
    }
}
