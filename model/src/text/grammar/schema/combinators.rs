//! Keywords that combine schemas: `allOf`, `anyOf`, `oneOf`, `not`, `if` and dependencies.

use serde_json::{Value, json};

use super::negation::negate;
use super::{Attempt, GrammarError, Node, Rewriter, all_of, any_of};
use crate::text::json_schema::Values;

/// Each conditional may double the grammar, so only this many are enforced in one schema.
const CONDITIONALS_MAX: usize = 6;
/// The maximum number of overlapping `oneOf` alternatives that are made mutually exclusive.
const OVERLAPPING_MAX: usize = 4;
/// The maximum number of pairs of object alternatives that are compared property by property.
const OBJECT_PAIRS_MAX: usize = 2048;

impl<'a> Rewriter<'a> {
    pub(super) fn combinator(&mut self, node: &mut Node<'a>, keyword: &str) -> Result<Option<Value>, GrammarError> {
        let Some(value) = node.take(keyword) else { return Ok(None) };
        let sources = value.as_array().ok_or_else(|| self.invalid(keyword, "must be an array"))?;
        let mut parts = Vec::new();
        for (index, source) in sources.iter().enumerate() {
            parts.push(self.at(&[keyword, &index.to_string()], |this| this.in_place(source))?);
        }
        if keyword == "allOf" {
            return Ok(Some(all_of(parts)));
        }
        let tag = self.discriminator(node, sources);
        if keyword == "oneOf" && !self.are_disjoint(node.source, sources, tag) {
            match self.exclusions(sources) {
                Some(exclusions) => {
                    // Each alternative must also match none of the others.
                    let exclusive = |(index, part)| {
                        let others = exclusions.iter().enumerate().filter(|(other, _)| *other != index);
                        all_of([part].into_iter().chain(others.map(|(_, not)| not.clone())).collect())
                    };
                    parts = parts.into_iter().enumerate().map(exclusive).collect();
                }
                None => self.lose(keyword),
            }
        }
        Ok(Some(any_of(parts)))
    }

    /// Returns the property that OpenAPI's `discriminator` names, and makes it required.
    fn discriminator(&mut self, node: &mut Node<'a>, alternatives: &'a [Value]) -> Option<&'a str> {
        let tag = node.source["discriminator"]["propertyName"].as_str()?;
        let is_required = alternatives.iter().all(|one| self.document.required(one).contains(&tag));
        if !is_required {
            if self.attempt >= Attempt::Simple {
                return None;
            }
            node.also.push(json!({ "required": [tag] }));
        }
        // If the tag may be any string, OpenAPI requires it to be the name of its alternative. That is not enforced.
        // No real list of tags contains a NUL, so a property that allows one is taken to allow any string.
        let is_listed = |one| !self.document.property(one, tag).contains(&"\0".into());
        if alternatives.iter().all(is_listed) {
            node.take("discriminator");
        }
        Some(tag)
    }

    /// Whether no value can match two alternatives. `tag` is a property that they all require.
    fn are_disjoint(&self, parent: &'a Value, alternatives: &'a [Value], tag: Option<&'a str>) -> bool {
        let document = self.document;
        let allowed = document.values(parent);
        let values: Vec<_> = alternatives.iter().map(|one| document.values(one)).collect();
        let mut object_pairs = 0;
        let mut is_disjoint_pair = |a: usize, b: usize| {
            let common = values[a].intersection(&values[b]).intersection(&allowed);
            if common == Values::NONE {
                return true;
            }
            object_pairs += 1;
            if !common.has_only_objects() || object_pairs > OBJECT_PAIRS_MAX {
                return false;
            }
            // Two objects are disjoint if they share no value for a required property.
            let first = &alternatives[a];
            let second = &alternatives[b];
            let differs =
                |name| document.property(first, name).intersection(&document.property(second, name)) == Values::NONE;
            let required = [parent, first, second].into_iter().flat_map(|one| document.required(one));
            tag.into_iter().chain(required).any(differs)
        };
        (0..values.len()).all(|a| (0..a).all(|b| is_disjoint_pair(a, b)))
    }

    /// The negation of each alternative.
    fn exclusions(&mut self, alternatives: &'a [Value]) -> Option<Vec<Value>> {
        if alternatives.len() > OVERLAPPING_MAX {
            return None;
        }
        let negated = alternatives.iter().map(|one| negate(self.document, one)).collect::<Option<_>>()?;
        self.take_conditional().then_some(negated)
    }

    /// Counts one more conditional, and returns whether it can be enforced.
    fn take_conditional(&mut self) -> bool {
        self.conditionals += 1;
        self.attempt < Attempt::Simple && self.conditionals <= CONDITIONALS_MAX
    }

    pub(super) fn conditions(&mut self, node: &mut Node<'a>) -> Result<(), GrammarError> {
        if let Some(forbidden) = node.take("not") {
            match negate(self.document, forbidden) {
                Some(negated) if negated.is_boolean() || self.attempt < Attempt::Simple => {
                    self.grow(negated.to_string().len())?;
                    node.also.push(negated);
                }
                _ => self.lose("not"),
            }
        }
        self.branches(node)?;
        for keyword in ["dependencies", "dependentRequired", "dependentSchemas"] {
            let Some(dependencies) = node.take(keyword) else { continue };
            let dependencies = dependencies.as_object().ok_or_else(|| self.invalid(keyword, "must be an object"))?;
            for (name, needed) in dependencies {
                if !self.take_conditional() {
                    self.lose(keyword);
                    break;
                }
                let needed = match needed {
                    Value::Array(_) => json!({ "required": needed }),
                    _ => self.at(&[keyword, name], |this| this.in_place(needed))?,
                };
                // Either the property is absent, or it is present together with what it needs.
                let present = all_of(vec![json!({ "type": "object", "required": [name] }), needed]);
                node.also.push(any_of(vec![json!({ "properties": { name: false } }), present]));
            }
        }
        Ok(())
    }

    /// `if`, `then` and `else`, as two alternatives.
    fn branches(&mut self, node: &mut Node<'a>) -> Result<(), GrammarError> {
        let condition = node.take("if");
        let then = node.take("then");
        let otherwise = node.take("else");
        let Some(condition) = condition else { return Ok(()) };
        if then.is_none() && otherwise.is_none() {
            return Ok(());
        }
        // Only a condition that can be negated counts towards the limit.
        let Some(negated) = negate(self.document, condition).filter(|_| self.take_conditional()) else {
            for (keyword, given) in [("if", Some(condition)), ("then", then), ("else", otherwise)] {
                if given.is_some() {
                    self.lose(keyword);
                }
            }
            return Ok(());
        };
        let mut part = |keyword, source: Option<&'a Value>| {
            source.map_or(Ok(true.into()), |source| self.at(&[keyword], |this| this.in_place(source)))
        };
        let holds = all_of(vec![part("if", Some(condition))?, part("then", then)?]);
        node.also.push(any_of(vec![holds, all_of(vec![negated, part("else", otherwise)?])]));
        Ok(())
    }
}
