//! Keywords of numbers, and `enum` and `const`. llguidance reads every number as an `f64`, and builds ranges from
//! `i64`s.

use serde_json::{Value, json};

use super::{Attempt, Failure, GrammarError, Node, Rewriter, compile};

/// Integers up to this magnitude are exact in an `f64`.
pub(super) const EXACT_MAX: f64 = (1u64 << 53) as f64;
/// The magnitude of the bounds of an `i64`.
const BOUND_MAX: f64 = (1u64 << 63) as f64;
/// llguidance cannot build a range that is unbounded on one side and lies at least this far from zero.
const OFFSET_MAX: f64 = 1e18;

impl<'a> Rewriter<'a> {
    pub(super) fn numbers(&mut self, node: &mut Node<'a>) -> Result<(), GrammarError> {
        self.constants(node)?;
        self.bounds(node, "minimum", "exclusiveMinimum", -1.0)?;
        self.bounds(node, "maximum", "exclusiveMaximum", 1.0)?;
        exclude_whole_bound(node, "exclusiveMinimum", ["maximum", "exclusiveMaximum"]);
        exclude_whole_bound(node, "exclusiveMaximum", ["minimum", "exclusiveMinimum"]);
        if let Some(step) = node.take("multipleOf") {
            if step.as_f64().is_none() {
                return Err(self.invalid("multipleOf", "must be a number"));
            }
            let compiled = compile(&json!({ "type": "number", "multipleOf": step }));
            if self.attempt == Attempt::Minimal || matches!(compiled, Err(Failure::Other(_))) {
                self.lose("multipleOf");
            } else {
                node.set("multipleOf", step.clone());
            }
        }
        if let Some((minimum, maximum)) = node.source["format"].as_str().and_then(integer_format)
            && node.source["type"] != "string"
        {
            node.take("format");
            node.also.push(json!({ "minimum": minimum, "maximum": maximum }));
        }
        Ok(())
    }

    /// Rewrites `const` and `enum`. If they list an integer that llguidance would round, any integer is allowed and the
    /// keyword is reported as unenforced.
    fn constants(&mut self, node: &mut Node<'a>) -> Result<(), GrammarError> {
        for keyword in ["const", "enum"] {
            let listed = match (keyword, node.take(keyword)) {
                (_, None) => continue,
                ("const", Some(value)) => std::slice::from_ref(value),
                (_, Some(Value::Array(values))) => values,
                _ => return Err(self.invalid(keyword, "must be an array")),
            };
            let is_large = |value: &Value| value.is_number() && !value.is_f64() && !is_exact(value);
            let values: Vec<_> = listed.iter().filter(|value| !is_large(value)).cloned().collect();
            if values.len() == listed.len() {
                node.also.push(json!({ "enum": values }));
            } else {
                self.lose(keyword);
                node.also.push(json!({ "anyOf": [{ "enum": values }, { "type": "integer" }] }));
            }
        }
        Ok(())
    }

    /// The bounds on one side. `outward` is 1 for the upper side and -1 for the lower one.
    fn bounds(&mut self, node: &mut Node<'a>, closed: &str, open: &str, outward: f64) -> Result<(), GrammarError> {
        let inclusive = node.take(closed);
        let exclusive = node.take(open);
        // For each bound: its keyword in the source, the keyword to write, and its value.
        let given = match exclusive {
            // Draft 4 and OpenAPI 3.0.
            Some(Value::Bool(is_open)) => {
                [(closed, if *is_open { open } else { closed }, inclusive), (open, open, None)]
            }
            _ => [(closed, closed, inclusive), (open, open, exclusive)],
        };
        for (keyword, rewritten, value) in given {
            let Some(value) = value else { continue };
            let bound = value.as_f64().ok_or_else(|| self.invalid(keyword, "must be a number"))?;
            if bound * outward > BOUND_MAX || bound * outward <= -OFFSET_MAX {
                self.lose(keyword);
            } else if bound.abs() < EXACT_MAX {
                node.set(rewritten, bound);
            } else {
                // Converting a bound this large to f64 may have rounded it outward, so move it inward. Store it as an
                // integer: a tool's schema is serialized as text, where only an integer stays exact.
                let inward = if outward > 0.0 { bound.next_down() } else { bound.next_up() };
                node.set(closed, inward as i64);
            }
        }
        Ok(())
    }
}

fn is_exact(integer: &Value) -> bool {
    integer.as_i64().is_some_and(|integer| integer.unsigned_abs() <= EXACT_MAX as u64)
}

/// Moves an exclusive integer bound slightly inward. llguidance wrongly allows the bound itself if the opposite bound
/// is less than 1 away.
fn exclude_whole_bound(node: &mut Node, keyword: &str, opposites: [&str; 2]) {
    let number = |keyword: &str| node.own.get(keyword).and_then(Value::as_f64);
    let Some(bound) = number(keyword) else { return };
    let Some(other) = opposites.into_iter().find_map(number) else { return };
    let is_lower_bound = keyword == "exclusiveMinimum";
    let is_ordered = (other > bound) == is_lower_bound;
    if bound.fract() == 0.0 && (other - bound).abs() < 1.0 && is_ordered {
        node.set(keyword, bound + (other - bound) / f64::from(1 << 30));
    }
}

/// The range of OpenAPI's integer formats.
fn integer_format(format: &str) -> Option<(i64, i64)> {
    let digits = format.trim_start_matches('u').strip_prefix("int")?;
    let bits = digits.parse::<i32>().ok().filter(|bits| (8..=64).contains(bits))?;
    let is_unsigned = format.starts_with('u');
    // `end` is exclusive.
    let end = 2f64.powi(if is_unsigned { bits } else { bits - 1 });
    let lowest: f64 = if is_unsigned { 0.0 } else { -end };
    let most = BOUND_MAX.next_down();
    (end <= BOUND_MAX).then_some((lowest.max(-most) as i64, (end - 1.0).min(most) as i64))
}
