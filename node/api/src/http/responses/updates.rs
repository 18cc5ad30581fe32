//! The `configuration_update` items of a conversation. Each setting overrides the request's own until a later item
//! changes it, and the chat template gets the tools that are offered at the end. A tool with `defer_loading` is
//! not among them until a later item adds or calls it.

use std::collections::HashMap;

use serde_json::Value;

use super::names::Target;
use super::tools::{NAMESPACE_BYTES_MAX, Offer};
use crate::http::error::ApiError;
use crate::http::fields::{Fields, mistyped};
use crate::http::openai::tools::TOOLS_MAX;

/// A namespace and a name. Without a name it stands for the whole namespace, and without either for all tools.
type Selector = (Option<String>, Option<String>);

#[derive(Debug, Default)]
pub(super) struct Updates {
    pub effort: Option<Value>,
    /// `text.format`, and its path.
    pub format: Option<(Value, String)>,
    /// The number of the last change of these tools, and whether it offered them.
    switches: HashMap<Selector, (usize, bool)>,
    changes: usize,
    /// The number of changes at the time when each of these tools was deferred.
    deferred: HashMap<Selector, usize>,
}

impl Updates {
    /// Reads an item, and adds the tools that it defines to `offer`.
    pub fn read(&mut self, mut item: Fields, offer: &mut Offer) -> Result<(), ApiError> {
        item.consume(&["type"]);
        if let Some(mut reasoning) = item.object("reasoning")? {
            self.effort = reasoning.take("effort").or(self.effort.take());
        }
        if let Some(mut text) = item.object("text")?
            && let Some(format) = text.take("format")
        {
            self.format = Some((format, text.path("format")));
        }
        let Some(mut tools) = item.object("tools")? else { return Ok(()) };
        for name in ["replace", "remove", "add"] {
            let path = tools.path(name);
            let entries = match tools.take(name) {
                None => continue,
                Some(Value::Array(entries)) => entries,
                Some(other) => return Err(mistyped(&path, &other, "an array")),
            };
            if name == "replace" {
                self.set((None, None), false);
            }
            offer.add(entries.iter().filter_map(|entry| entry.get("definition")).cloned().collect(), &path)?;
            for entry in &entries {
                let tool = entry.get("definition").or(entry.get("reference")).unwrap_or(entry);
                self.switch(tool, name != "remove");
            }
        }
        Ok(())
    }

    /// Offers or withdraws the tools that a definition or a reference names.
    pub fn switch(&mut self, tool: &Value, is_offered: bool) {
        match (tool["type"].as_str(), tool["name"].as_str(), tool["tools"].as_array()) {
            // The name is copied for each member, and no tool has a longer one.
            (Some("namespace"), Some(namespace), Some(members)) if namespace.len() <= NAMESPACE_BYTES_MAX => {
                for member in members.iter().take(TOOLS_MAX) {
                    self.set(selector(Target::of(member, Some(namespace))), is_offered);
                }
            }
            (Some("namespace"), Some(namespace), None) => self.set((Some(namespace.to_owned()), None), is_offered),
            (None | Some("function" | "custom"), ..) => {
                self.set(selector(Target::of(tool, tool["namespace"].as_str())), is_offered);
            }
            _ => {}
        }
    }

    /// Hides these tools until a later change offers them.
    pub fn defer(&mut self, tools: Vec<Target>) {
        for tool in tools {
            self.deferred.insert(selector(tool), self.changes);
        }
    }

    pub fn load(&mut self, tool: Target) {
        self.deferred.remove(&selector(tool));
    }

    pub fn load_all(&mut self) {
        self.deferred.clear();
    }

    fn set(&mut self, selector: Selector, is_offered: bool) {
        self.changes += 1;
        self.switches.insert(selector, (self.changes, is_offered));
    }

    pub fn offers(&self, Target { namespace, name, .. }: &Target) -> bool {
        let selectors = [(namespace.clone(), Some(name.clone())), (namespace.clone(), None), (None, None)];
        let last = selectors.iter().filter_map(|selector| self.switches.get(selector)).max();
        let deferred_at = self.deferred.get(&selectors[0]);
        match last {
            Some((changed_at, is_offered)) => *is_offered && deferred_at.is_none_or(|at| at < changed_at),
            None => deferred_at.is_none(),
        }
    }
}

fn selector(target: Target) -> Selector {
    (target.namespace, Some(target.name))
}
