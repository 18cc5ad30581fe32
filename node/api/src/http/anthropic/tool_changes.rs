//! The `tool_addition` and `tool_removal` blocks of a history.
//!
//! A chat template takes one list of tools, so it gets those that are offered at the end of the history.

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use super::PREDEFINED_TOOLS;
use crate::http::fields::Fields;

#[derive(Debug, Default)]
pub(super) struct ToolChanges {
    defined: Vec<Value>,
    removed: HashSet<String>,
}

impl ToolChanges {
    /// Records a block, and returns whether it changes the tools that the client runs.
    pub fn read(&mut self, block: &Value) -> bool {
        let (tool, definition) = (&block["tool"], &block["tool"]["definition"]);
        let Some(name) = tool["name"].as_str().or(definition["name"].as_str()) else { return false };
        let is_run_by_client = definition["type"]
            .as_str()
            .is_none_or(|kind| kind == "custom" || PREDEFINED_TOOLS.iter().any(|prefix| kind.starts_with(prefix)));
        match (block["type"].as_str(), tool["type"].as_str()) {
            (Some("tool_removal"), Some("tool_reference")) => {
                self.removed.insert(name.to_owned());
                true
            }
            (Some("tool_addition"), Some("tool_reference")) => self.removed.remove(name),
            (Some("tool_addition"), Some("tool_definition")) if is_run_by_client => {
                self.removed.remove(name);
                self.defined.push(definition.clone());
                true
            }
            _ => false,
        }
    }

    /// Adds the definitions to the request's `tools`. Each replaces an earlier one of its name.
    pub fn define(&mut self, request: &mut Fields) {
        let Some(tools) = request.items_mut("tools") else { return };
        let name = |tool: &Value| tool["name"].as_str().map(str::to_owned);
        let mut positions: HashMap<_, _> = tools.iter().map(name).zip(0..).collect();
        for tool in self.defined.drain(..) {
            let position = *positions.entry(name(&tool)).or_insert(tools.len());
            match tools.get_mut(position) {
                Some(earlier) => *earlier = tool,
                None => tools.push(tool),
            }
        }
    }

    /// Whether a tool in OpenAI's format is still offered.
    pub fn offers(&self, tool: &Value) -> bool {
        !self.removed.contains(tool["function"]["name"].as_str().unwrap_or_default())
    }
}
