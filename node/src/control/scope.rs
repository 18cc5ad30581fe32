//! The target of a command: the node on a data folder, and one of its mesh's models.

use std::path::Path;

/// A node and a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scope<'a> {
    /// The node's data folder.
    pub data: &'a Path,
    /// A name, id or alias; `None` is the default model.
    pub model: Option<&'a str>,
}

impl<'a> From<&'a Path> for Scope<'a> {
    fn from(data: &'a Path) -> Self {
        Self { data, model: None }
    }
}

impl<'a> Scope<'a> {
    pub(crate) fn new(data: &'a Path, model: &'a str) -> Self {
        Self { data, model: Some(model) }
    }

    /// Splits `[MODEL:]NAME[@VERSION]` into a scope and the rest of the reference. If the scope already names a model,
    /// both are returned unchanged.
    pub(crate) fn of_adapter(self, reference: &'a str) -> (Self, &'a str) {
        match reference.rsplit_once(':') {
            Some((model, rest)) if self.model.is_none() => (Self::new(self.data, model), rest),
            _ => (self, reference),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_adapter_reference_may_name_its_model() {
        let node = Scope::from(Path::new("data"));
        let (quantized, other) = (Scope::new(node.data, "org/name:Q4_K_M"), Scope::new(node.data, "other"));
        assert_eq!(node.of_adapter("org/name:Q4_K_M:support@2"), (quantized, "support@2"));
        assert_eq!(node.of_adapter("support"), (node, "support"));
        assert_eq!(other.of_adapter("base:support"), (other, "base:support"));
    }
}
