//! The dashboard's overview of the mesh, in named parts so that only changes are sent. Pure.
//!
//! Invariant: parts that name machines, models or folders go only to clients with the API key. The module does not
//! interpret the parts.

use std::collections::BTreeMap;

use serde::Serialize;

/// The access level of a client, or the level that a part requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Audience {
    /// Any client that reaches the node.
    Anyone,
    /// Clients with the API key, or all clients if no key is required.
    KeyHolders,
}

/// Parts by name, each a JSON value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Overview {
    parts: BTreeMap<String, Part>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Part {
    /// The access level that it requires.
    audience: Audience,
    json: String,
}

impl Overview {
    /// Adds a part.
    pub fn put(&mut self, name: impl Into<String>, audience: Audience, value: &impl Serialize) {
        let json = serde_json::to_string(value).expect("parts are plain data");
        self.parts.insert(name.into(), Part { audience, json });
    }

    /// The changes since `before` that `audience` may see: a JSON object of the changed parts, with null for removed
    /// ones. `None` if there are none.
    pub fn news(&self, before: &Self, audience: Audience) -> Option<String> {
        let mut fields = Vec::new();
        for (name, part) in &self.parts {
            let is_changed = before.parts.get(name) != Some(part);
            if is_changed && part.audience <= audience {
                fields.push(format!("\"{name}\":{}", part.json));
            }
        }
        for (name, part) in &before.parts {
            let is_removed = !self.parts.contains_key(name);
            if is_removed && part.audience <= audience {
                fields.push(format!("\"{name}\":null"));
            }
        }
        (!fields.is_empty()).then(|| format!("{{{}}}", fields.join(",")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn overview(parts: &[(&str, Audience, u32)]) -> Overview {
        let mut overview = Overview::default();
        parts.iter().for_each(|(name, audience, value)| overview.put(*name, *audience, value));
        overview
    }

    #[test]
    fn an_update_has_only_the_changes_that_an_audience_may_see() {
        use Audience::{Anyone, KeyHolders};
        let before = overview(&[("a", Anyone, 1), ("b", Anyone, 2), ("c", KeyHolders, 3), ("d", KeyHolders, 4)]);
        let now = overview(&[("a", Anyone, 1), ("b", Anyone, 5), ("c", KeyHolders, 6)]);
        assert_eq!(now.news(&before, KeyHolders).unwrap(), r#"{"b":5,"c":6,"d":null}"#);
        assert_eq!(now.news(&before, Anyone).unwrap(), r#"{"b":5}"#);
        assert_eq!(now.news(&Overview::default(), Anyone).unwrap(), r#"{"a":1,"b":5}"#);
        assert_eq!(now.news(&now, KeyHolders), None);
        assert_eq!(overview(&[("c", KeyHolders, 1)]).news(&overview(&[]), Anyone), None);
    }
}
