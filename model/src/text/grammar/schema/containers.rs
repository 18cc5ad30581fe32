//! Keywords of arrays and objects.

use serde_json::{Map, Value, json};

use super::strings::format_pattern;
use super::{ANNOTATIONS, Attempt, Failure, GrammarError, Node, Rewriter, any_of, compile};
use crate::text::grammar::OPTIONAL_PROPERTIES_MAX;
use crate::text::json_schema::items;

/// The largest `minContains` that is enforced.
const CONTAINED_MAX: u64 = 16;
/// The maximum number of properties for which `minProperties: 1` is written as one alternative per property.
const OPTIONAL_MAX: usize = 16;

impl<'a> Rewriter<'a> {
    pub(super) fn arrays(&mut self, node: &mut Node<'a>) -> Result<(), GrammarError> {
        self.keep_counts(node, ["minItems", "maxItems"])?;
        // Before draft 2020-12, a tuple was a list in `items`.
        let (prefix_keyword, rest_keyword) = match node.source["items"] {
            Value::Array(_) => ("items", "additionalItems"),
            _ => ("prefixItems", "items"),
        };
        if let Some(sources) = node.take(prefix_keyword) {
            let sources = sources.as_array().ok_or_else(|| self.invalid(prefix_keyword, "must be an array"))?;
            let each =
                sources.iter().enumerate().map(|(index, item)| self.child(&[prefix_keyword, &index.to_string()], item));
            node.set("prefixItems", each.collect::<Result<Vec<_>, _>>()?);
        }
        if let Some(rest) = self.remaining(node, rest_keyword, "unevaluatedItems")? {
            node.set("items", rest);
        }
        // `additionalItems` has no effect unless `items` is a list.
        node.take("additionalItems");
        // `uniqueItems` is left unread, and so reported as unenforced, unless it cannot be violated.
        let is_short = node.own.get("maxItems").and_then(Value::as_u64).is_some_and(|most| most <= 1);
        if node.source["uniqueItems"] == false || is_short {
            node.take("uniqueItems");
        }
        self.contains(node)
    }

    /// The schema of the remaining items or properties, from `keyword`. Falls back to `unevaluated`, which is
    /// equivalent if no subschema evaluates any item or property.
    fn remaining(
        &mut self,
        node: &mut Node<'a>,
        keyword: &str,
        unevaluated: &str,
    ) -> Result<Option<Value>, GrammarError> {
        let others = ["if", "dependentSchemas", "contains"];
        let is_alone = !node.has_subschemas_in_place() && others.iter().all(|other| node.source.get(other).is_none());
        if let Some(source) = node.take(keyword) {
            // `keyword` leaves nothing unevaluated.
            node.take(unevaluated);
            return self.child(&[keyword], source).map(Some);
        }
        let is_equivalent = is_alone || node.source[unevaluated] == true;
        if !is_equivalent {
            return Ok(None);
        }
        node.take(unevaluated).map(|source| self.child(&[unevaluated], source)).transpose()
    }

    /// Enforces `contains` by generating the matching items at the start of the array.
    fn contains(&mut self, node: &mut Node<'a>) -> Result<(), GrammarError> {
        let least = self.count(node, "minContains")?.unwrap_or(1);
        let Some(contained) = node.take("contains") else {
            node.take("maxContains");
            return Ok(());
        };
        if least > CONTAINED_MAX || node.own.contains_key("prefixItems") || self.attempt >= Attempt::Simple {
            self.lose("contains");
            if !node.source["minContains"].is_null() {
                self.lose("minContains");
            }
        } else if least > 0 {
            let first = vec![self.at(&["contains"], |this| this.define(contained))?; least as usize];
            node.also.push(json!({ "prefixItems": first, "minItems": least }));
        }
        Ok(())
    }

    pub(super) fn objects(&mut self, node: &mut Node<'a>) -> Result<(), GrammarError> {
        node.keep("required");
        if let Some(properties) = self.named_schemas(node, "properties")? {
            if properties.len().saturating_sub(items(&node.source["required"]).len()) > OPTIONAL_PROPERTIES_MAX {
                let problem =
                    format!("has more than {OPTIONAL_PROPERTIES_MAX} optional properties, which is the limit");
                return Err(self.invalid("properties", &problem));
            }
            node.set("properties", properties);
        }
        if let Some(rest) = self.remaining(node, "additionalProperties", "unevaluatedProperties")? {
            node.set("additionalProperties", rest);
        }
        self.pattern_properties(node)?;
        if let Some(names) = node.take("propertyNames") {
            self.property_names(node, names)?;
        }
        self.property_counts(node)
    }

    fn named_schemas(
        &mut self,
        node: &mut Node<'a>,
        keyword: &str,
    ) -> Result<Option<Map<String, Value>>, GrammarError> {
        let Some(sources) = node.take(keyword) else { return Ok(None) };
        let sources = sources.as_object().ok_or_else(|| self.invalid(keyword, "must be an object"))?;
        let each = sources.iter().map(|(name, source)| Ok((name.clone(), self.child(&[keyword, name], source)?)));
        each.collect::<Result<_, _>>().map(Some)
    }

    /// Rewrites `patternProperties`. llguidance requires that no property name matches two of the patterns.
    fn pattern_properties(&mut self, node: &mut Node<'a>) -> Result<(), GrammarError> {
        const KEYWORD: &str = "patternProperties";
        let Some(given) = self.named_schemas(node, KEYWORD)? else { return Ok(()) };
        let mut patterns = Map::new();
        let mut is_exact = self.attempt < Attempt::Minimal;
        for (source, schema) in given {
            let read = self.pattern(KEYWORD, &source)?;
            is_exact &= read.is_exact && read.all.len() == 1;
            patterns.extend(read.all.into_iter().next().map(|pattern| (pattern, schema)));
        }
        let names: Map<_, _> = patterns.keys().map(|pattern| (pattern.clone(), true.into())).collect();
        if is_exact && compile(&json!({ "type": "object", KEYWORD: names })).is_ok() {
            node.set(KEYWORD, patterns);
            return Ok(());
        }
        // The pattern that selects each schema is not enforced, but every value must still match one of the schemas.
        self.lose(KEYWORD);
        if let Some(rest) = node.own.get_mut("additionalProperties") {
            *rest = any_of(patterns.into_values().chain([rest.take()]).collect());
            self.lose("additionalProperties");
        }
        Ok(())
    }

    fn property_names(&mut self, node: &mut Node<'a>, source: &'a Value) -> Result<(), GrammarError> {
        let target = source["$ref"].as_str().and_then(|reference| self.document.resolve(reference));
        let mut keywords = Map::new();
        for schema in [source].into_iter().chain(target) {
            keywords.extend(schema.as_object().into_iter().flatten().map(|(key, value)| (key.clone(), value.clone())));
        }
        keywords.retain(|key, value| {
            let is_vacuous = ANNOTATIONS.contains(&key.as_str()) || (key == "type" && *value == "string");
            let is_resolved = key == "$ref" && target.is_some() && *value == source["$ref"];
            !is_vacuous && !is_resolved
        });
        if keywords.is_empty() && *source != false {
            return Ok(());
        }
        if self.attempt >= Attempt::Simple || node.source.get("patternProperties").is_some() {
            self.lose("propertyNames");
            return Ok(());
        }
        // Property names can be constrained to a list of names or to one pattern.
        let closed =
            |keyword: &str, names: Map<String, Value>| json!({ keyword: names, "additionalProperties": false });
        let matching = |pattern: String| closed("patternProperties", Map::from_iter([(pattern, true.into())]));
        let listed = if *source == false {
            Some(json!([]))
        } else {
            keywords.remove("enum").or_else(|| keywords.remove("const").map(|name| json!([name])))
        };
        let mut is_exact = true;
        if let Some(listed) = listed {
            let names = items(&listed).iter().filter_map(Value::as_str).map(|name| (name.to_owned(), true.into()));
            node.also.push(closed("properties", names.collect()));
        } else if let Some(Value::String(source)) = keywords.remove("pattern") {
            let read = self.pattern("propertyNames.pattern", &source)?;
            is_exact = read.is_exact && read.all.len() == 1;
            node.also.extend(read.all.into_iter().next().map(matching));
        } else if let Some(pattern) = keywords.get("format").and_then(Value::as_str).and_then(format_pattern) {
            keywords.remove("format");
            node.also.push(matching(pattern));
        } else {
            let [least, most] = ["minLength", "maxLength"].map(|keyword| keywords.remove(keyword)?.as_u64());
            if least.or(most).is_some() {
                let most = most.map(|most| most.to_string()).unwrap_or_default();
                node.also.push(matching(format!(r"^[\s\S]{{{},{most}}}$", least.unwrap_or(0))));
            }
        }
        if !is_exact || !keywords.is_empty() {
            self.lose("propertyNames");
        }
        Ok(())
    }

    /// Rewrites `minProperties` and `maxProperties`. If an object has optional properties, llguidance supports them
    /// only in some cases.
    fn property_counts(&mut self, node: &mut Node<'a>) -> Result<(), GrammarError> {
        let declared = node.own.get("properties").and_then(Value::as_object).into_iter().flat_map(Map::keys);
        let declared: Map<_, _> = declared.map(|name| (name.clone(), true.into())).collect();
        let is_closed = node.own.get("additionalProperties").is_some_and(|rest| *rest == false)
            && !node.own.contains_key("patternProperties");
        // Each count is tried on an outline of the object, to see whether llguidance supports it there.
        let mut outline = json!({ "type": "object", "properties": declared, "additionalProperties": !is_closed,
            "required": items(&node.source["required"]) });
        for keyword in ["minProperties", "maxProperties"] {
            let Some(count) = self.count(node, keyword)? else { continue };
            let is_minimum = keyword == "minProperties";
            let always_holds = if is_minimum { count == 0 } else { is_closed && count >= declared.len() as u64 };
            if always_holds {
                continue;
            }
            let mut counted = outline.clone();
            counted[keyword] = count.into();
            if self.attempt >= Attempt::Simple {
                self.lose(keyword);
            } else if !matches!(compile(&counted), Err(Failure::Other(_))) {
                node.set(keyword, count);
                outline = counted;
            } else if is_minimum && count == 1 && declared.len() <= OPTIONAL_MAX {
                node.also.push(any_of(declared.keys().map(|name| json!({ "required": [name] })).collect()));
            } else {
                self.lose(keyword);
            }
        }
        Ok(())
    }
}
