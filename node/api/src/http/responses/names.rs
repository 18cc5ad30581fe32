//! The names under which a model knows a request's tools.
//!
//! Chat templates take one flat list of functions. The Responses API also has namespaces and custom tools, so one name
//! can occur several times. This module gives each tool a unique name, and maps each call back to its tool. The names
//! depend only on the list of tools, so the request parser and the reply builder derive the same ones.

use std::collections::HashMap;

use serde_json::Value;

/// The default namespace. Codex sends it explicitly, but its prompts refer to these tools by their unqualified names.
const DEFAULT_NAMESPACE: &str = "functions";

/// The type of the tool with which the client searches for further tools. It is also that tool's name.
pub(super) const SEARCH: &str = "tool_search";

/// The kinds of tool that a client runs. Each has its own item for a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(in crate::http) enum ToolKind {
    Function,
    /// Its input is free text instead of JSON arguments.
    Custom,
    Search,
}

/// A tool as the client identifies it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(in crate::http) struct Target {
    pub namespace: Option<String>,
    pub name: String,
    pub kind: ToolKind,
}

impl Target {
    /// The tool that `tool` defines.
    pub(super) fn of(tool: &Value, namespace: Option<&str>) -> Self {
        let name = tool["function"]["name"].as_str().or(tool["name"].as_str()).unwrap_or_default();
        let (kind, name) = match tool["type"].as_str() {
            Some("custom") => (ToolKind::Custom, name),
            Some(SEARCH) => (ToolKind::Search, SEARCH),
            _ => (ToolKind::Function, name),
        };
        Self { namespace: namespace.map(str::to_owned), name: name.to_owned(), kind }
    }

    fn qualified(&self) -> String {
        match self.namespace.as_deref() {
            None | Some(DEFAULT_NAMESPACE) => self.name.clone(),
            Some(namespace) if namespace.ends_with('_') => format!("{namespace}{}", self.name),
            Some(namespace) => format!("{namespace}__{}", self.name),
        }
    }
}

/// A two-way mapping between tools and the names that the model sees.
#[derive(Debug, Default)]
pub(in crate::http) struct Names {
    names: HashMap<Target, String>,
    /// Keyed by both names and aliases.
    targets: HashMap<String, Target>,
    aliases: HashMap<String, Vec<String>>,
}

impl Names {
    /// Names the functions, custom tools and namespace members in a list of tools.
    pub fn new(tools: &[Value]) -> Self {
        let mut targets = Vec::new();
        for tool in tools {
            match tool["tools"].as_array() {
                Some(members) if tool["type"] == "namespace" => {
                    targets.extend(members.iter().map(|member| Target::of(member, tool["name"].as_str())));
                }
                _ => targets.push(Target::of(tool, None)),
            }
        }
        // Plain functions come first, so they always keep their names.
        targets.sort_by_key(|target| (target.namespace.is_some(), target.kind));
        let mut names = Self::default();
        for target in targets {
            if names.names.contains_key(&target) {
                continue;
            }
            let qualified = target.qualified();
            let mut name = qualified.clone();
            let mut number = 1;
            while names.targets.contains_key(&name) {
                number += 1;
                name = format!("{qualified}_{number}");
            }
            names.targets.insert(name.clone(), target.clone());
            names.names.insert(target, name);
        }
        names.add_aliases();
        names
    }

    /// Adds `find` and `notes.find` as aliases of the tool `find` in the namespace `notes`. Agents' prompts use these
    /// forms, and models follow the prompt. An alias is added only if it is unambiguous.
    fn add_aliases(&mut self) {
        let mut candidates = HashMap::<String, Vec<&Target>>::new();
        for target in self.names.keys() {
            let Some(namespace) = &target.namespace else { continue };
            for alias in [target.name.clone(), format!("{namespace}.{}", target.name)] {
                candidates.entry(alias).or_default().push(target);
            }
        }
        for (alias, targets) in candidates {
            if let [target] = &targets[..]
                && !self.targets.contains_key(&alias)
            {
                self.aliases.entry(self.names[*target].clone()).or_default().push(alias.clone());
                self.targets.insert(alias, (*target).clone());
            }
        }
    }

    /// The model's name for a tool. One that a history calls but that is no longer offered gets its qualified name.
    pub(super) fn name(&self, target: &Target) -> String {
        self.names.get(target).cloned().unwrap_or_else(|| target.qualified())
    }

    /// The tool that a name or alias stands for.
    pub fn target(&self, name: &str) -> Option<&Target> {
        self.targets.get(name)
    }

    /// The other names that are accepted for the tool with this name.
    pub fn aliases(&self, name: &str) -> &[String] {
        self.aliases.get(name).map_or(&[], Vec::as_slice)
    }

    /// The name of the tool that a `tool_choice` means. Its namespace may be left out if the name is unambiguous.
    pub(super) fn chosen(&self, target: &Target) -> Option<&str> {
        if let Some(name) = self.names.get(target) {
            return Some(name.as_str());
        }
        if target.namespace.is_some() {
            return None;
        }
        let by_alias = self.target(&target.name)?;
        self.names.get(by_alias).map(String::as_str)
    }

    /// The names of a namespace's tools.
    pub(super) fn members(&self, namespace: &str) -> impl Iterator<Item = &str> {
        let members = self.names.iter().filter(move |(target, _)| target.namespace.as_deref() == Some(namespace));
        members.map(|(_, name)| name.as_str())
    }
}
