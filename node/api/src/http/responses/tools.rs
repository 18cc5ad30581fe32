//! A request's tools, as the flat list of functions that a chat template takes.
//!
//! A namespace contributes its members, and a custom tool becomes a function with one string parameter. The
//! client's tool search becomes a function too, and its other predefined tools are refused. Hosted and unknown tools are
//! omitted and listed in `coel.ignored`.

use std::collections::{HashMap, HashSet};

use serde_json::{Value, json};

use super::lark;
use super::names::{Names, SEARCH, Target};
use crate::http::error::ApiError;
use crate::http::fields::{Fields, missing, mistyped, outside, shorten};
use crate::http::ignored::{Entry, Ignored};
use crate::http::openai::tools::{self, Choice, Offered, TOOLS_MAX, Tools};

/// The parameter that holds a custom tool's text.
pub(in crate::http) const CUSTOM_INPUT: &str = "input";
/// A namespace's name is repeated for each of its tools, so its length is limited.
pub(in crate::http) const NAMESPACE_BYTES_MAX: usize = 256;
/// The total length of the patterns of custom tools. A short grammar can expand to a long pattern.
const PATTERNS_BYTES_MAX: usize = 4 << 20;
/// OpenAI's tools that the client runs.
const PREDEFINED_TOOLS: [&str; 5] = ["apply_patch", "computer", "computer_use_preview", "local_shell", "shell"];

/// The tools of a request, collected from `tools` and from input items.
#[derive(Debug, Default)]
pub(super) struct Offer {
    /// The tools that are not left out, as the client wrote them.
    pub listed: Vec<Value>,
    /// The entries of `coel.ignored` for omitted tools.
    pub ignored: Vec<Entry>,
    /// The tools with `defer_loading` that were added since the caller last took this list.
    pub deferred: Vec<Target>,
    /// Whether the request relies on a hosted tool to load those.
    pub has_hosted_search: bool,
    functions: Vec<Function>,
    pattern_bytes: usize,
    /// The list for the tools' unread fields.
    unread: Ignored,
}

#[derive(Debug)]
struct Function {
    target: Target,
    /// Name, description, parameters and `strict`.
    definition: Value,
}

impl Offer {
    pub fn new(request: &Fields) -> Self {
        Self { unread: request.ignored.clone(), ..Self::default() }
    }

    /// Adds the array of tools at `path`.
    pub fn add(&mut self, tools: Value, path: &str) -> Result<(), ApiError> {
        let listed = self.read(tools, path, None)?;
        self.listed.extend(listed);
        Ok(())
    }

    /// Returns the tools that are not left out.
    fn read(&mut self, tools: Value, path: &str, namespace: Option<&str>) -> Result<Vec<Value>, ApiError> {
        let Value::Array(tools) = tools else { return Err(mistyped(path, &tools, "an array of tools")) };
        if tools.len() > TOOLS_MAX {
            return Err(outside(path, format_args!("an array of {}", tools.len()), &format!("at most {TOOLS_MAX}")));
        }
        let mut listed = Vec::new();
        for (index, mut tool) in tools.into_iter().enumerate() {
            let path = format!("{path}[{index}]");
            let mut fields = Fields::nested(tool.clone(), &path, &self.unread)?;
            let definition = match fields.string("type")?.as_deref() {
                None | Some("function") => match tools::function(&mut fields)? {
                    Offered::Function(mut function) => function["function"].take(),
                    Offered::Hosted(_) => continue,
                },
                Some("custom") => self.custom(&mut fields)?,
                Some(SEARCH) if namespace.is_none() && tool["execution"] == "client" => search(&mut fields),
                Some("namespace") if namespace.is_none() => {
                    tool["tools"] = self.namespace(fields)?.into();
                    listed.push(tool);
                    continue;
                }
                Some(kind) if is_predefined(kind, &tool) => {
                    let accepted = "a function or a custom tool; describe the tool as one";
                    return Err(outside(&fields.path("type"), format_args!("\"{kind}\""), accepted));
                }
                Some(kind) => {
                    fields.discard();
                    self.has_hosted_search |= kind == SEARCH;
                    self.ignored.push(Entry::left_out(&path, &shorten(kind)));
                    continue;
                }
            };
            let is_deferred = fields.boolean("defer_loading")? == Some(true);
            if !tools::allows_direct_calls(&mut fields)? {
                continue;
            }
            if self.functions.len() == TOOLS_MAX {
                let message =
                    format!("`{path}` is one tool too many: `tools` may have {TOOLS_MAX}, namespaces included");
                return Err(ApiError::field("tools", message).code("invalid_value"));
            }
            let target = Target::of(&tool, namespace);
            self.deferred.extend(is_deferred.then(|| target.clone()));
            self.functions.push(Function { target, definition });
            listed.push(tool);
        }
        Ok(listed)
    }

    fn custom(&mut self, fields: &mut Fields) -> Result<Value, ApiError> {
        let definition = custom(fields)?;
        let pattern = &definition["parameters"]["properties"][CUSTOM_INPUT]["pattern"];
        self.pattern_bytes += pattern.as_str().map_or(0, str::len);
        if self.pattern_bytes > PATTERNS_BYTES_MAX {
            let message = format!("the grammars in `tools` expand to more than {PATTERNS_BYTES_MAX} bytes: send fewer");
            return Err(ApiError::field("tools", message).code("invalid_value"));
        }
        Ok(definition)
    }

    /// Adds a namespace's members, and returns those that are not left out.
    fn namespace(&mut self, mut fields: Fields) -> Result<Vec<Value>, ApiError> {
        let name = name(&mut fields, "name the namespace")?;
        if name.len() > NAMESPACE_BYTES_MAX {
            let length = format!("{} bytes long", name.len());
            let range = format!("at most {NAMESPACE_BYTES_MAX}");
            return Err(outside(&fields.path("name"), length, &range));
        }
        let path = fields.path("tools");
        let members = fields.take("tools").ok_or_else(|| missing(&path, "list the namespace's tools"))?;
        let first_member = self.functions.len();
        let listed = self.read(members, &path, Some(&name))?;
        // The namespace's description can be long, so append it to the first member only.
        let about = fields.string("description")?.filter(|text| !text.is_empty());
        if let Some(about) = about
            && let Some(Function { definition, .. }) = self.functions.get_mut(first_member)
        {
            let description = definition["description"].as_str().unwrap_or_default();
            definition["description"] = format!("{description}\n\nAbout all {name} tools: {about}").trim_start().into();
        }
        Ok(listed)
    }

    /// Reads `tool_choice` and `parallel_tool_calls`, and returns the tools under the model's names for them.
    pub fn select(&mut self, fields: &mut Fields, names: &Names) -> Result<Tools, ApiError> {
        let (choice, allowed) = choice(fields, names)?;
        let several = fields.boolean("parallel_tool_calls")?.unwrap_or(true);
        let allowed = allowed.map(|names| names.into_iter().map(str::to_owned).collect());
        let mut tools = Tools { choice, allowed, several, ..Tools::default() };
        let mut positions = HashMap::new();
        for Function { target, mut definition } in std::mem::take(&mut self.functions) {
            let name = names.name(&target);
            definition["name"] = name.as_str().into();
            let function = json!({ "type": "function", "function": definition });
            // A later definition of a tool replaces the earlier one.
            let position = *positions.entry(name).or_insert(tools.described.len());
            let is_new = position == tools.described.len();
            if is_new {
                tools.described.push(function);
            } else {
                tools.described[position] = function;
            }
        }
        Ok(tools)
    }
}

fn name(fields: &mut Fields, what: &str) -> Result<String, ApiError> {
    let name = fields.string("name")?.filter(|name| !name.is_empty());
    name.ok_or_else(|| missing(&fields.path("name"), what))
}

/// Whether the client runs this tool, which comes without a schema. It could not work if the tool were left out.
fn is_predefined(kind: &str, tool: &Value) -> bool {
    let is_in_container = tool["environment"]["type"].as_str().is_some_and(|place| place.starts_with("container"));
    PREDEFINED_TOOLS.contains(&kind) && !is_in_container
}

/// Converts the client's search for further tools to a function.
fn search(fields: &mut Fields) -> Value {
    fields.consume(&["execution"]);
    let mut definition = json!({ "name": SEARCH });
    for name in ["description", "parameters"] {
        if let Some(value) = fields.take(name) {
            definition[name] = value;
        }
    }
    definition
}

/// Converts a custom tool to a function. A grammar is shown to the model in the parameter's description, and makes the
/// function strict.
fn custom(fields: &mut Fields) -> Result<Value, ApiError> {
    const ABOUT: &str = "The tool's whole freeform input, as one string.";
    let mut definition = json!({ "name": name(fields, "name the tool")? });
    if let Some(description) = fields.string("description")? {
        definition["description"] = description.into();
    }
    let mut input = json!({ "type": "string", "description": ABOUT });
    if let Some(mut format) = fields.object("format")? {
        match format.string("type")?.as_deref() {
            None | Some("text") => {}
            Some("grammar") => {
                let path = format.path("definition");
                let text = format.string("definition")?.ok_or_else(|| missing(&path, "give the grammar"))?;
                let is_regex = format.string("syntax")?.as_deref() == Some("regex");
                let kind = if is_regex { "regular expression" } else { "grammar" };
                input["description"] = format!("{ABOUT} It must match this {kind}:\n{text}").into();
                let refusal =
                    |error| ApiError::field(&path, format!("cannot enforce the grammar in `{path}`: {error}"));
                let regex = if is_regex { text } else { lark::to_regex(&text).map_err(refusal)? };
                input["pattern"] = anchored(&regex).into();
                definition["strict"] = true.into();
            }
            Some(other) => return Err(outside(&format.path("type"), format_args!("\"{other}\""), "text or grammar")),
        }
    }
    definition["parameters"] = json!({
        "type": "object",
        "properties": { CUSTOM_INPUT: input },
        "required": [CUSTOM_INPUT],
        "additionalProperties": false,
    });
    Ok(definition)
}

/// A JSON Schema `pattern` that matches the whole string, as a custom tool's regular expression must.
fn anchored(regex: &str) -> String {
    let regex = regex.strip_prefix('^').unwrap_or(regex);
    // A final `$` is an anchor unless an odd number of backslashes escapes it.
    let is_anchor = |before: &&str| before.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 0;
    format!("^(?:{})$", regex.strip_suffix('$').filter(is_anchor).unwrap_or(regex))
}

/// Reads `tool_choice`. With `allowed_tools`, also returns the names of those tools.
fn choice<'a>(fields: &mut Fields, names: &'a Names) -> Result<(Choice, Option<HashSet<&'a str>>), ApiError> {
    let value = fields.peek("tool_choice");
    if !value.is_object() {
        return Ok((tools::choice(fields)?, None));
    }
    fields.consume(&["tool_choice"]);
    if value["type"] != "allowed_tools" {
        tools::list_unread_of_choice(&value, &fields.ignored);
        return Ok((Choice::Named(chosen(&value, "tool_choice", names)?.to_owned()), None));
    }
    let mut fields = Fields::nested(value, "tool_choice", &fields.ignored)?;
    fields.consume(&["type"]);
    let path = fields.path("tools");
    let (choice, tools) = tools::allowed_tools(fields)?;
    let mut allowed = HashSet::new();
    for (index, tool) in tools.iter().enumerate() {
        match tool["type"].as_str() {
            None | Some("function" | "custom") => allowed.extend([chosen(tool, &format!("{path}[{index}]"), names)?]),
            Some("namespace") => allowed.extend(names.members(tool["name"].as_str().unwrap_or_default())),
            Some(SEARCH) => allowed.extend(names.chosen(&Target::of(tool, None))),
            // Tools of other kinds have already been omitted and listed in `coel.ignored`.
            Some(_) => {}
        }
    }
    Ok((choice, Some(allowed)))
}

/// The model's name for the tool that `value` selects.
fn chosen<'a>(value: &Value, path: &str, names: &'a Names) -> Result<&'a str, ApiError> {
    let target = Target::of(value, value["namespace"].as_str());
    if target.name.is_empty() {
        let accepted = r#"a function or a custom tool, such as {"type": "function", "name": NAME}"#;
        return Err(outside(path, value, accepted));
    }
    names.chosen(&target).ok_or_else(|| {
        let message = format!(
            "`{path}` names `{}`, which is not among `tools`: add it there, or give its `namespace` if several have it",
            shorten(&target.name)
        );
        ApiError::field(path, message)
    })
}
