//! Parses tools, `tool_choice` and structured output, under OpenAI's, vLLM's and llama.cpp's field names.

use std::collections::HashSet;

use coel_model::text::chat::{Conversation, Message};
use coel_model::text::grammar::{Form, GrammarError, is_assertion};
use serde_json::{Map, Value, json};
use tokio::sync::Semaphore;

use super::descriptions;
use crate::http::error::ApiError;
use crate::http::fields::{Fields, missing, mistyped, outside, quote, shorten};
use crate::http::ignored::{Entry, Ignored};
use crate::http::request::ParsedRequest;
use crate::service::Prompt;
use crate::service::callable::{CALLABLE_TOOLS, STRICT_TOOLS, strict_tools};

/// A request offers at most this many tools. Agents with several MCP servers have hundreds.
pub(in crate::http) const TOOLS_MAX: usize = 4096;

/// Schemas up to this length usually compile in milliseconds, so they do not wait behind longer ones.
const SHORT_SCHEMA_BYTES: usize = 8 << 10;
/// These two semaphores limit concurrent schema compilations in this process. Listing a schema's unenforced keywords
/// compiles it before the service admits the request, so the service's own limits do not apply.
static SHORT_SCHEMAS: Semaphore = Semaphore::const_new(2);
static LONG_SCHEMAS: Semaphore = Semaphore::const_new(1);

/// A request's tools and its `tool_choice`.
#[derive(Debug, Default)]
pub(in crate::http) struct Tools {
    /// In OpenAI's format, as chat templates expect them. Only a strict tool has `strict`.
    pub described: Vec<Value>,
    pub choice: Choice,
    /// The names in `allowed_tools`.
    pub allowed: Option<HashSet<String>>,
    /// Whether parallel calls are allowed.
    pub several: bool,
    /// Entries for `coel.ignored`: hosted tools.
    pub ignored: Vec<Entry>,
}

/// One tool of a request.
pub(in crate::http) enum Offered {
    /// A function in OpenAI's format.
    Function(Value),
    /// The type of a hosted tool, which only the provider's servers run.
    Hosted(String),
}

/// Type prefixes of OpenAI's and Anthropic's hosted tools.
const HOSTED_TOOLS: [&str; 9] = [
    "web_search",
    "web_fetch",
    "file_search",
    "code_interpreter",
    "code_execution",
    "image_generation",
    "mcp",
    "tool_search_tool",
    "advisor_",
];

impl Offered {
    /// Handles a tool that is not a function: a hosted one is left out, and any other is refused.
    pub fn other(tool: &Fields, kind: String) -> Result<Self, ApiError> {
        if HOSTED_TOOLS.iter().any(|known| kind.starts_with(known)) {
            return Ok(Self::Hosted(shorten(&kind)));
        }
        let accepted = "a function; describe the tool as one";
        Err(outside(&tool.path("type"), format_args!("\"{kind}\""), accepted))
    }
}

/// The `tool_choice`.
#[derive(Debug, Clone, Default, PartialEq)]
pub(in crate::http) enum Choice {
    #[default]
    Auto,
    None,
    /// At least one call.
    Required,
    /// A call of this tool.
    Named(String),
}

impl Tools {
    /// Reads `tools`. `read` converts each to OpenAI's format, or reports it as hosted.
    pub fn take(
        fields: &mut Fields,
        read: impl Fn(&mut Fields) -> Result<Offered, ApiError>,
    ) -> Result<Self, ApiError> {
        let mut tools = Self { several: true, ..Self::default() };
        let given = match fields.take("tools") {
            None => return Ok(tools),
            Some(Value::Array(tools)) => tools,
            Some(other) => return Err(mistyped("tools", &other, "an array of tools")),
        };
        if given.len() > TOOLS_MAX {
            return Err(outside("tools", format_args!("an array of {}", given.len()), &format!("at most {TOOLS_MAX}")));
        }
        for (index, tool) in given.into_iter().enumerate() {
            let path = format!("tools[{index}]");
            let mut tool = Fields::nested(tool, &path, &fields.ignored)?;
            let is_strict = tool.boolean("strict")? == Some(true);
            let is_direct = allows_direct_calls(&mut tool)?;
            match read(&mut tool)? {
                Offered::Function(_) if !is_direct => {}
                Offered::Function(mut tool) => {
                    if is_strict {
                        tool["function"]["strict"] = true.into();
                    }
                    tools.described.push(tool);
                }
                Offered::Hosted(kind) => {
                    tool.discard();
                    tools.ignored.push(Entry::left_out(&path, &kind));
                }
            }
        }
        Ok(tools)
    }

    /// Reads the `tool_choice` of Chat Completions, which may also restrict the reply to its `allowed_tools`.
    pub fn choose(&mut self, fields: &mut Fields) -> Result<(), ApiError> {
        if fields.peek("tool_choice")["type"] != "allowed_tools" {
            self.choice = choice(fields)?;
            return Ok(());
        }
        let mut outer = fields.object("tool_choice")?.expect("it has a type");
        outer.consume(&["type"]);
        let inner = outer.object("allowed_tools")?;
        let inner = inner.ok_or_else(|| missing(&outer.path("allowed_tools"), "give `mode` and `tools`"))?;
        let (choice, allowed) = allowed_tools(inner)?;
        let names = allowed.iter().filter_map(|tool| tool["function"]["name"].as_str().or(tool["name"].as_str()));
        self.allowed = Some(names.map(str::to_owned).collect());
        self.choice = choice;
        Ok(())
    }

    /// The tools that may be called.
    fn callable(&self) -> impl Iterator<Item = &Value> {
        self.described.iter().filter(|tool| {
            let name = tool["function"]["name"].as_str().unwrap_or_default();
            self.choice != Choice::None && self.allowed.as_ref().is_none_or(|allowed| allowed.contains(name))
        })
    }

    /// A chat with all tools. `tool_choice` and `strict` restrict the reply, and leave the prompt as it is.
    pub fn into_chat(mut self, messages: Vec<Message>, mut variables: Map<String, Value>) -> Prompt {
        let names: Vec<_> = self.callable().map(|tool| tool["function"]["name"].clone()).collect();
        if names.len() < self.described.len() {
            variables.insert(CALLABLE_TOOLS.into(), names.into());
        }
        let functions = self.described.iter_mut().filter_map(|tool| tool["function"].as_object_mut());
        let take_strict = |function: &mut Map<_, _>| function.shift_remove("strict").and(function.get("name").cloned());
        let strict: Vec<_> = functions.filter_map(take_strict).collect();
        if !strict.is_empty() {
            variables.insert(STRICT_TOOLS.into(), strict.into());
        }
        Prompt::Chat(Conversation { messages, tools: self.described, variables })
    }

    /// The constraint that a required or named `tool_choice` implies.
    pub fn form(&self) -> Result<Option<Form>, ApiError> {
        if matches!(self.choice, Choice::Auto | Choice::None) {
            return Ok(None);
        }
        let is_wanted = |tool: &&Value| match &self.choice {
            Choice::Named(name) => tool["function"]["name"] == name.as_str(),
            _ => true,
        };
        let wanted: Vec<_> = self.callable().filter(is_wanted).collect();
        let allows_several = self.several && self.choice == Choice::Required;
        let Some(form) = Form::calls(wanted.iter().copied(), allows_several) else {
            let message = match &self.choice {
                Choice::Named(name) => {
                    format!("`tool_choice` names `{name}`, which is not among `tools`: add it there")
                }
                _ => "`tool_choice` requires a tool, but `tools` has none that can be called here: add one".to_owned(),
            };
            return Err(ApiError::field("tool_choice", message));
        };
        within_limits(form, "tools").map(Some)
    }
}

/// Reads a tool's `allowed_callers`. The other callers are hosted programs, which never run here, so a tool that only
/// they may call is not offered.
pub(in crate::http) fn allows_direct_calls(tool: &mut Fields) -> Result<bool, ApiError> {
    match tool.take("allowed_callers") {
        None => Ok(true),
        Some(Value::Array(callers)) => Ok(callers.is_empty() || callers.iter().any(|caller| caller == "direct")),
        Some(other) => Err(mistyped(&tool.path("allowed_callers"), &other, "an array of strings")),
    }
}

/// The `mode` and the `tools` of a choice of the type `allowed_tools`.
pub(in crate::http) fn allowed_tools(mut fields: Fields) -> Result<(Choice, Vec<Value>), ApiError> {
    let choice = match fields.string("mode")?.as_deref() {
        None | Some("auto") => Choice::Auto,
        Some("required") => Choice::Required,
        Some(other) => return Err(outside(&fields.path("mode"), format_args!("\"{other}\""), "auto or required")),
    };
    let path = fields.path("tools");
    match fields.take("tools") {
        None => Err(missing(&path, "list the tools that may be called")),
        Some(Value::Array(tools)) if tools.len() <= TOOLS_MAX => Ok((choice, tools)),
        Some(other) => Err(outside(&path, quote(&other), &format!("an array of at most {TOOLS_MAX} tools"))),
    }
}

/// Whether a `response_format` promises a reply that matches its schema.
pub(in crate::http) fn is_strict(format: &Value) -> bool {
    format["strict"] == true || format["json_schema"]["strict"] == true
}

/// Lists the schema keywords of the request's constraint that are not enforced.
///
/// # Errors
/// 400 if a reply could violate a strict schema.
pub(in crate::http) async fn check_schemas(asked: &mut ParsedRequest) -> Result<(), ApiError> {
    if let Some(Prompt::Chat(chat)) = asked.prompts.first()
        && let Some(calls) = Form::calls(strict_tools(chat), true)
    {
        if matches!(asked.form, Some(Form::Regex(_) | Form::Lark(_))) {
            let message = "`tools` has a strict tool, but a regular expression, a choice or a grammar describes the \
                           whole reply: leave out one of them";
            return Err(ApiError::field("tools", message));
        }
        require_enforced(&unenforced(calls).await, "tools")?;
    }
    if let Some(form @ (Form::Json(_) | Form::Calls { .. })) = &asked.form {
        let paths = unenforced(form.clone()).await;
        if let (Form::Json(_), Some(field)) = (form, asked.strict_format) {
            require_enforced(&paths, field)?;
        }
        asked.ignored.extend(paths.unwrap_or_default().iter().map(|path| Entry::not_enforced(path)));
    }
    Ok(())
}

/// Refuses the strict schemas in `field` if they cannot be compiled, or if an `unenforced` keyword can be violated.
fn require_enforced(unenforced: &Result<Vec<String>, GrammarError>, field: &str) -> Result<(), ApiError> {
    let cause = match unenforced {
        Ok(paths) => match paths.iter().find(|path| is_assertion(path)) {
            Some(path) => format!("the reply could violate `{path}`; remove that keyword, or set `strict` to false"),
            None => return Ok(()),
        },
        Err(error) => error.to_string(),
    };
    Err(ApiError::field(field, format!("cannot enforce a strict schema in `{field}`: {cause}")))
}

/// The paths of a constraint's unenforced keywords.
async fn unenforced(form: Form) -> Result<Vec<String>, GrammarError> {
    let permits = if form.length() <= SHORT_SCHEMA_BYTES { &SHORT_SCHEMAS } else { &LONG_SCHEMAS };
    let paths = run_with_permit(permits, move || form.try_unenforced()).await;
    paths.unwrap_or_else(|| Err(GrammarError::compiler_failed()))
}

/// Runs blocking work, which keeps its permit until it ends, even if the client has disconnected. `None` if it panics.
async fn run_with_permit<T: Send + 'static>(
    permits: &'static Semaphore,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let permit = permits.acquire().await.ok()?;
    let task = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    task.await.ok()
}

/// Reads a function tool, whose fields are either beside `type` or under `function`.
pub(in crate::http) fn function(tool: &mut Fields) -> Result<Offered, ApiError> {
    if let Some(kind) = tool.string("type")?.filter(|kind| kind != "function") {
        return Offered::other(tool, kind);
    }
    let outer_strict = tool.boolean("strict")?;
    let mut nested = tool.object("function")?;
    let function = nested.as_mut().unwrap_or(tool);
    let is_strict = [outer_strict, function.boolean("strict")?].contains(&Some(true));
    let name = function.string("name")?.filter(|name| !name.is_empty());
    let name = name.ok_or_else(|| missing(&function.path("name"), "name the function"))?;
    let mut described = Map::from_iter([("name".to_owned(), Value::from(name))]);
    for field in ["description", "parameters"] {
        described.extend(function.take(field).map(|value| (field.to_owned(), value)));
    }
    described.extend(is_strict.then(|| ("strict".to_owned(), Value::Bool(true))));
    let mut described = Value::Object(described);
    descriptions::add_to_function(&mut described, function);
    Ok(Offered::Function(json!({ "type": "function", "function": described })))
}

/// Reads `tool_choice` in the format of Chat Completions or of Responses.
pub(in crate::http) fn choice(fields: &mut Fields) -> Result<Choice, ApiError> {
    const ACCEPTED: &str =
        "none, auto, required, or a function's name as {\"type\": \"function\", \"function\": {\"name\": NAME}}";
    match fields.take("tool_choice") {
        None => Ok(Choice::Auto),
        Some(Value::String(word)) => match word.as_str() {
            "auto" => Ok(Choice::Auto),
            "none" => Ok(Choice::None),
            "required" | "any" => Ok(Choice::Required),
            other => Err(outside("tool_choice", format_args!("\"{other}\""), ACCEPTED)),
        },
        Some(value) => {
            list_unread_of_choice(&value, &fields.ignored);
            let name = value["function"]["name"].as_str().or(value["name"].as_str());
            name.map(|name| Choice::Named(name.to_owned())).ok_or_else(|| outside("tool_choice", &value, ACCEPTED))
        }
    }
}

/// Lists the unread fields of a `tool_choice` that names a tool.
pub(in crate::http) fn list_unread_of_choice(choice: &Value, ignored: &Ignored) {
    ignored.unread(choice.as_object(), "tool_choice", &["type", "name", "namespace", "function"]);
    ignored.unread(choice["function"].as_object(), "tool_choice.function", &["name"]);
}

fn within_limits(form: Form, path: &str) -> Result<Form, ApiError> {
    form.check_size().map_err(|error| ApiError::field(path, format!("`{path}` is too large: {error}")))?;
    Ok(form)
}

/// The schema for a `json_object` format, to which llama.cpp's clients add a `schema` field. The type defaults to
/// object unless that schema determines another one.
fn object_schema(given: &Value) -> Value {
    const TYPING: [&str; 8] = ["type", "$ref", "allOf", "anyOf", "oneOf", "enum", "const", "items"];
    let mut schema = given.as_object().cloned().unwrap_or_default();
    if !TYPING.iter().any(|keyword| schema.contains_key(*keyword)) {
        schema.insert("type".into(), "object".into());
    }
    Value::Object(schema)
}

/// Reads a `response_format`, whose schema is either under `json_schema` or beside `type`.
pub(in crate::http) fn format(value: &Value, path: &str, ignored: &Ignored) -> Result<Option<Form>, ApiError> {
    const ACCEPTED: &str = "text, json_object or json_schema";
    let read: &[&str] = match value["type"].as_str() {
        Some("text") => &["type"],
        Some("json_schema") if value.get("json_schema").is_some() => &["type", "json_schema", "strict"],
        _ => &["type", "schema", "strict"],
    };
    ignored.unread(value.as_object(), path, read);
    match value["type"].as_str() {
        Some("text") => Ok(None),
        Some("json_object") => within_limits(Form::Json(object_schema(&value["schema"])), path).map(Some),
        Some("json_schema") => {
            let described = value.get("json_schema").unwrap_or(value);
            ignored.unread(value["json_schema"].as_object(), &format!("{path}.json_schema"), &["schema", "strict"]);
            let schema = described.get("schema").filter(|schema| !schema.is_null());
            let schema = schema.ok_or_else(|| missing(&format!("{path}.json_schema.schema"), "give the schema"))?;
            within_limits(Form::Json(schema.clone()), path).map(Some)
        }
        Some(other) => Err(outside(&format!("{path}.type"), format_args!("\"{other}\""), ACCEPTED)),
        None => Err(missing(&format!("{path}.type"), ACCEPTED)),
    }
}

/// Reads the structured output constraint under any of its names. At most one may be given.
pub(in crate::http) fn form(fields: &mut Fields) -> Result<Option<Form>, ApiError> {
    let mut forms = Vec::new();
    if let Some(value) = fields.take("response_format") {
        forms.extend(format(&value, "response_format", &fields.ignored)?);
    }
    for Constraint { path, kind, value } in take_constraints(fields)? {
        if let Some(form) = parse_constraint(&path, kind, value)? {
            forms.push(within_limits(form, &path)?);
        }
    }
    match forms.len() {
        0 | 1 => Ok(forms.pop()),
        _ => Err(ApiError::request("the request specifies several structured output formats: give only one")),
    }
}

/// A field that constrains the output, other than `response_format`.
struct Constraint {
    path: String,
    /// `json`, `regex`, `choice` or `grammar`.
    kind: &'static str,
    value: Value,
}

/// Takes the top-level fields of older vLLM versions and of llama.cpp, then those of vLLM's newer `structured_outputs`.
fn take_constraints(fields: &mut Fields) -> Result<Vec<Constraint>, ApiError> {
    const KIND_BY_NAME: [(&str, &str); 6] = [
        ("guided_json", "json"),
        ("guided_regex", "regex"),
        ("guided_choice", "choice"),
        ("guided_grammar", "grammar"),
        ("json_schema", "json"),
        ("grammar", "grammar"),
    ];
    let mut constraints = Vec::new();
    for (name, kind) in KIND_BY_NAME {
        if let Some(value) = fields.take(name) {
            constraints.push(Constraint { path: name.to_owned(), kind, value });
        }
    }
    if let Some(mut outputs) = fields.object("structured_outputs")? {
        for kind in ["json", "regex", "choice", "grammar"] {
            if let Some(value) = outputs.take(kind) {
                constraints.push(Constraint { path: outputs.path(kind), kind, value });
            }
        }
    }
    Ok(constraints)
}

/// `None` for an empty grammar, which counts as absent.
fn parse_constraint(path: &str, kind: &str, value: Value) -> Result<Option<Form>, ApiError> {
    let form = match (kind, value) {
        ("json", Value::String(text)) => {
            let invalid = |error: serde_json::Error| {
                ApiError::field(path, format!("`{path}` is not a valid JSON schema: {error}"))
            };
            Form::Json(serde_json::from_str(&text).map_err(invalid)?)
        }
        ("json", schema) => Form::Json(schema),
        ("regex", Value::String(regex)) => Form::Regex(regex),
        ("grammar", Value::String(text)) if text.is_empty() => return Ok(None),
        ("grammar", Value::String(grammar)) => Form::Lark(grammar),
        ("choice", Value::Array(choices)) if choices.iter().all(Value::is_string) && !choices.is_empty() => {
            Form::choice(choices.iter().filter_map(Value::as_str))
        }
        (_, other) => return Err(mistyped(path, &other, "a string, or an array of strings for a choice")),
    };
    Ok(Some(form))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_object_stays_an_object_with_an_untyped_schema() {
        for (given, expected) in [
            (Value::Null, json!({"type": "object"})),
            (json!({"required": ["a"]}), json!({"required": ["a"], "type": "object"})),
            (json!({"type": "array"}), json!({"type": "array"})),
        ] {
            let form = format(&json!({"type": "json_object", "schema": given}), "response_format", &Ignored::default());
            assert_eq!(form.ok().flatten(), Some(Form::Json(expected)));
        }
    }

    #[tokio::test]
    async fn abandoned_work_keeps_its_permit_until_it_ends() {
        static PERMITS: Semaphore = Semaphore::const_new(1);
        let (start, started) = tokio::sync::oneshot::channel();
        let (finish, finished) = std::sync::mpsc::channel::<()>();
        let request = tokio::spawn(run_with_permit(&PERMITS, move || (start.send(()), finished.recv())));
        started.await.unwrap();
        request.abort();
        assert!(request.await.unwrap_err().is_cancelled());
        assert_eq!(PERMITS.available_permits(), 0);
        drop(finish);
        assert_eq!(run_with_permit(&PERMITS, || 7).await, Some(7));
    }
}
