//! The tools that a history adds, removes, or loads after `defer_loading` has hidden them.
//!
//! A chat template takes one list of tools, so it gets those that are offered at the end of the history.

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use super::{PREDEFINED_TOOLS, WAIT_TOOL};
use crate::http::fields::Fields;

#[derive(Debug, Default)]
pub(super) struct ToolChanges {
    defined: Vec<Value>,
    removed: HashSet<String>,
    /// Whether `defer_loading` applies. It does not if the request relies on a hosted tool to load tools.
    pub defers: bool,
    /// The tools with `defer_loading` that nothing has referred to.
    deferred: HashSet<String>,
}

impl ToolChanges {
    /// The state before the first message of `request`.
    pub fn new(request: &Fields) -> Self {
        let tools = request.peek_items("tools");
        let is_search = |tool: &Value| tool["type"].as_str().is_some_and(|kind| kind.starts_with("tool_search_tool"));
        let defers = !tools.iter().any(is_search);
        let deferred = tools.iter().filter(|tool| defers && tool["defer_loading"] == true);
        let deferred = deferred.filter_map(|tool| tool["name"].as_str()).map(str::to_owned).collect();
        Self { defers, deferred, ..Self::default() }
    }

    /// Loads the deferred tools that a block calls, or that its result refers to.
    pub fn load_referenced(&mut self, block: &Value) {
        let content = &block["content"];
        let parts = content.as_array().or(content["tool_references"].as_array()).into_iter().flatten();
        for name in parts.map(|part| &part["tool_name"]).chain([&block["name"]]).filter_map(Value::as_str) {
            self.deferred.remove(name);
        }
    }

    /// Records a block, and returns whether it changes the tools that the client runs.
    pub fn read(&mut self, block: &Value) -> bool {
        let (tool, definition) = (&block["tool"], &block["tool"]["definition"]);
        let Some(name) = tool["name"].as_str().or(definition["name"].as_str()) else { return false };
        let is_run_by_client = definition["type"].as_str().is_none_or(|kind| {
            kind == "custom"
                || kind.starts_with(WAIT_TOOL)
                || PREDEFINED_TOOLS.iter().any(|prefix| kind.starts_with(prefix))
        });
        match (block["type"].as_str(), tool["type"].as_str()) {
            (Some("tool_removal"), Some("tool_reference")) => {
                self.removed.insert(name.to_owned());
                true
            }
            (Some("tool_addition"), Some("tool_reference")) => self.removed.remove(name) | self.deferred.remove(name),
            (Some("tool_addition"), Some("tool_definition")) if is_run_by_client => {
                self.removed.remove(name);
                if self.defers && definition["defer_loading"] == true {
                    self.deferred.insert(name.to_owned());
                } else {
                    self.deferred.remove(name);
                }
                self.defined.push(definition.clone());
                true
            }
            _ => false,
        }
    }

    /// Adds the definitions to the request's `tools`. Each replaces an earlier one of its name. The tool that
    /// `tool_choice` names is loaded.
    pub fn define(&mut self, request: &mut Fields) {
        self.load_referenced(&request.peek("tool_choice"));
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

    /// Whether a tool in OpenAI's format is offered.
    pub fn offers(&self, tool: &Value) -> bool {
        let name = tool["function"]["name"].as_str().unwrap_or_default();
        !self.removed.contains(name) && !self.deferred.contains(name)
    }
}
