//! Tests with schemas as generators write them: which keywords are enforced, and which are reported as unenforced.

use serde_json::{Value, json};

use super::drop_repeated_properties;
use crate::text::grammar::Form;
use crate::text::grammar::tests::{admits, grammars};

/// `valid` and `invalid` are JSON texts, separated by semicolons.
#[track_caller]
fn check(schema: Value, unenforced: &[&str], valid: &str, invalid: &str) {
    let form = Form::Json(schema);
    let constraint = grammars().constrain(&form).unwrap();
    assert_eq!(
        form.try_unenforced().unwrap(),
        unenforced.iter().map(|path| format!("schema.{path}")).collect::<Vec<_>>()
    );
    valid.split("; ").for_each(|text| assert!(admits(&constraint, text), "{text} should be valid"));
    invalid.split("; ").for_each(|text| assert!(!admits(&constraint, text), "{text} should be invalid"));
}

/// A closed object with the optional integers `a` and `b`, and further keywords.
fn pair(keywords: Value) -> Value {
    let mut schema = json!({"type": "object", "properties": {"a": {"type": "integer"}, "b": {"type": "integer"}},
        "additionalProperties": false});
    schema.as_object_mut().unwrap().extend(keywords.as_object().unwrap().clone());
    schema
}

fn pattern(pattern: &str) -> Value {
    json!({"type": "string", "pattern": pattern})
}

#[test]
fn unenforced_keywords_are_listed_and_the_rest_are_enforced() {
    let set = json!({"type": "array", "items": {"$ref": "#/$defs/Path"}, "uniqueItems": true, "maxItems": 2,
        "x-order": 1, "title": "Set", "$defs": {"Path": {"type": "string", "format": "path", "minLength": 1}}});
    check(set, &["uniqueItems", "x-order"], r#"["a", "a"]"#, r#"[""]; [1]; ["a", "b", "c"]"#);
    check(json!({"type": "string", "minimum": "2020-01-01", "uniqueItems": true}), &[], r#""a""#, "1");
    check(json!({"type": "array", "minLength": 1}), &[], "[]", "1");
    check(json!({"type": "array", "uniqueItems": false, "maxItems": 2147483647, "enum": null}), &[], "[1, 1]", "1");
    let tools = vec![("tag".to_owned(), json!({"properties": {"tags": {"uniqueItems": true}}}))];
    assert_eq!(
        Form::Calls { tools, several: true }.try_unenforced().unwrap(),
        ["tools.tag.properties.tags.uniqueItems"]
    );
}

#[test]
fn names_and_data_are_not_keywords() {
    let data = json!({"format": "x", "not": {}, "$ref": "nowhere"});
    let schema = json!({"type": "object", "required": ["uniqueItems", "not"], "additionalProperties": false,
        "properties": {"uniqueItems": {"type": "boolean", "default": data}, "not": {"const": data}}});
    let valid = r#"{"uniqueItems": true, "not": {"format": "x", "not": {}, "$ref": "nowhere"}}"#;
    check(schema, &[], valid, r#"{}; {"uniqueItems": true, "not": {}}"#);
}

#[test]
fn formats() {
    let format = |format: &str| json!({"type": "string", "format": format});
    let uuid = |version: char| format!("\"123e4567-e89b-{version}2d3-a456-426614174000\"");
    check(format("uuid4"), &[], &uuid('4'), &uuid('1'));
    check(format("password"), &[], r#""a""#, "1");
    check(format("iri"), &["format"], r#""a""#, "1");
    check(json!({"type": "number", "format": "double"}), &[], "0.5", "true");
    check(format("base64"), &[], r#""aGk=""#, r#""aGk""#);
    check(format("date"), &[], r#""2024-02-29""#, r#""2024-13-01""#);
    check(json!({"type": "string", "format": "time", "pattern": r"^\d\d:\d\d$"}), &["format"], r#""10:30""#, r#""1""#);
    check(json!({"type": "integer", "format": "int32"}), &[], "-2147483648; 2147483647", "2147483648");
}

#[test]
fn bounds_of_machine_types() {
    let range =
        |kind: &str, minimum: Value, maximum: Value| json!({"type": kind, "minimum": minimum, "maximum": maximum});
    let int64 = range("integer", i64::MIN.into(), i64::MAX.into());
    check(int64, &[], "0; -9223372036854770001; 9223372036854770001", "9223372036854775808; -9223372036854775809; 0.5");
    check(range("integer", 0.into(), u64::MAX.into()), &["maximum"], "18446744073709551615", "-1");
    check(range("number", f64::MIN.into(), f64::MAX.into()), &["minimum", "maximum"], "6.02e23", "true");
    check(json!({"type": "integer", "minimum": 0, "exclusiveMinimum": true, "maximum": 2}), &[], "1; 2", "0; 3");
    check(json!({"type": "number", "exclusiveMinimum": 0, "maximum": 0.5}), &[], "0.001; 0.5", "0; 0.0; 0.6");
    check(json!({"type": "number", "multipleOf": 0.25}), &[], "1.75", "1.3");
    check(json!({"type": "number", "multipleOf": 0.07, "minimum": 0}), &["multipleOf"], "0.14", "-7");
    check(json!({"enum": ["a", 9007199254740993u64]}), &["enum"], r#""a"; 9007199254740993"#, r#""b""#);
}

#[test]
fn patterns_of_javascript_and_python() {
    check(pattern(r"^(?=.*[A-Z])(?=.*\d).{4,}$"), &[], r#""abC1""#, r#""abc1"; "abCd"; "C1""#);
    check(pattern(r"^(?!\.)(?!.*\.\.)[a-zé.]+$"), &[], r#""a.é.c""#, r#"".a"; "a..b"; "é..b"; "A""#);
    check(pattern(r"^(?!\s*$).+"), &[], r#"" a""#, "\"  \"; \"\u{a0}\"");
    check(pattern(r"^[\w-.]+[[]{a}[^]\Z"), &[], r#""a-.[{a}\n""#, r#""/[{a}x"; "a[{a}xx""#);
    check(pattern(r"^[a-z-]+(?<!-)$"), &["pattern"], r#""a-b""#, r#""A""#);
    check(pattern(r"^(a|b)\1\b"), &["pattern"], r#""aa""#, r#""c""#);
}

#[test]
fn property_names_and_counts() {
    let record = |names: Value| {
        json!({"type": "object", "propertyNames": names, "additionalProperties": {"type": "integer"},
            "$defs": {"Key": {"enum": ["a", "b"], "type": "string"}}})
    };
    check(record(json!({"type": "string"})), &[], r#"{"x": 1}"#, r#"{"x": "y"}"#);
    check(record(json!({"$ref": "#/$defs/Key"})), &[], r#"{"a": 1, "b": 2}; {}"#, r#"{"x": 1}; {"a": "y"}"#);
    check(record(json!({"pattern": "^x"})), &[], r#"{"xy": 1}"#, r#"{"y": 1}; {"x": "y"}"#);
    check(record(json!({"maxLength": 1})), &[], r#"{"x": 1}"#, r#"{"xy": 1}"#);
    check(record(json!({"format": "email"})), &["propertyNames"], r#"{"x": 1}"#, r#"{"x": "y"}"#);
    check(pair(json!({"minProperties": 1, "additionalProperties": true})), &[], r#"{"b": 1}"#, "{}");
    check(pair(json!({"maxProperties": 1})), &[], r#"{"b": 1}"#, r#"{"a": 1, "b": 1}"#);
    check(pair(json!({"minProperties": 2})), &["minProperties"], r#"{"a": 1, "b": 1}"#, r#"{"c": 1}"#);
    check(json!({"type": "object", "unevaluatedProperties": false}), &[], "{}", r#"{"a": 1}"#);
}

#[test]
fn negations_and_conditions() {
    check(json!({"anyOf": [{"not": {}}, {"type": "string"}]}), &[], r#""a""#, "1");
    check(json!({"not": {"enum": ["ab", "é", 0, null]}}), &[], r#""a"; "abc"; ""; 1; true"#, r#""ab"; "é"; 0; null"#);
    check(json!({"type": "integer", "not": {"multipleOf": 2}}), &["not"], "1", "0.5");
    let branches = json!({"if": {"properties": {"a": {"const": 1}}, "required": ["a"]}, "then": {"required": ["b"]},
        "else": {"properties": {"b": {"maximum": 0}}}});
    check(pair(branches), &[], r#"{"a": 1, "b": 5}; {"a": 2}; {"b": 0}"#, r#"{"a": 1}; {"a": 2, "b": 5}; {"b": 5}"#);
    for keyword in ["dependentRequired", "dependencies"] {
        check(pair(json!({keyword: {"a": ["b"]}})), &[], r#"{"a": 1, "b": 2}; {"b": 2}"#, r#"{"a": 1}"#);
    }
    let contains = json!({"type": "array", "items": {"type": "integer"}, "contains": {"const": 7}, "maxContains": 1});
    check(contains, &["maxContains"], "[7, 1]", "[]; [1]");
    let tuple = json!({"$schema": "http://json-schema.org/draft-04/schema#", "items": [{"type": "string"}],
        "additionalItems": false});
    check(tuple, &[], r#"["a"]"#, r#"[1]; ["a", "b"]"#);
}

#[test]
fn oneof_is_reported_as_unenforced_only_if_its_alternatives_overlap() {
    let either = pair(json!({"oneOf": [{"required": ["a"]}, {"required": ["b"]}]}));
    check(either, &[], r#"{"a": 1}; {"b": 1}"#, r#"{}; {"a": 1, "b": 1}"#);
    check(json!({"oneOf": [{"type": "integer"}, {"type": "number"}]}), &["oneOf"], "0.5", "true");
    let node =
        json!({"oneOf": [{"$ref": "#/$defs/Leaf"}, {"$ref": "#/$defs/Not"}], "discriminator": {"propertyName": "op"}});
    let mut tree = node.clone();
    tree["$defs"] = json!({"Leaf": {"type": "object", "properties": {"op": {"const": "leaf"}}},
        "Not": {"type": "object", "properties": {"op": {"const": "not"}, "of": node}, "required": ["of"]}});
    check(tree, &[], r#"{"op": "not", "of": {"op": "not", "of": {"op": "leaf"}}}"#, r#"{}; {"op": "not", "of": {}}"#);
}

#[test]
fn references_and_openapi() {
    let inherited = json!({"$ref": "#/components/schemas/Base", "components": {"schemas": {
        "Base": {"type": "object", "properties": {"next": {"$ref": "#/components/schemas/Named"}}},
        "Named": {"allOf": [{"$ref": "#/components/schemas/Base"},
            {"properties": {"name": {"type": "string", "nullable": true}}, "required": ["name"]}]}}}});
    let valid = r#"{"next": {"next": {"name": null}, "name": "a"}}"#;
    check(inherited, &[], valid, r#"{"next": {}}; {"next": {"name": 1}}"#);
    for reference in ["#/$defs/Page%3Ca~1b%3E", "#page", "Page"] {
        let definitions = json!({"Page<a/b>": {"$id": "Page", "$anchor": "page", "type": "null"}});
        check(json!({"$ref": reference, "$defs": definitions}), &[], "null", "1");
    }
}

#[test]
fn invalid_and_unsatisfiable_schemas_are_refused_with_the_cause() {
    for (schema, cause) in [
        (
            json!({"properties": {"a": pattern("(")}}),
            "`properties.a.pattern` in the schema is not a valid regular expression: unclosed group",
        ),
        (json!({"properties": {"a": 5}}), "`properties.a` in the schema must be an object or a boolean"),
        (json!({"minLength": -1}), "`minLength` in the schema must be a whole number, at least 0"),
        (json!({"$ref": "#/$defs/a"}), "`$ref` in the schema refers to `#/$defs/a`, which is not in the schema"),
        (json!({"type": "text"}), "Invalid type: text"),
        (json!({"not": {}}), "no value satisfies the schema: schema is false"),
        (
            json!({"type": "object", "properties": {"a": {"type": "integer", "minimum": 3, "maximum": 1}}, "required": ["a"]}),
            "no value satisfies the schema: required property 'a' is unsatisfiable: minimum (3) is greater than maximum (1)",
        ),
    ] {
        assert_eq!(grammars().constrain(&Form::Json(schema)).err().unwrap().to_string(), cause);
    }
}

#[test]
fn a_trial_compile_keeps_one_property_of_each_kind() {
    let text = json!({"type": "string"});
    let properties = json!({"a": text, "b": text, "c": text, "d": false, "e": false});
    let object = json!({"properties": properties, "required": ["a", "b", "e", "other"]});
    let mut trial = json!({"items": object});
    drop_repeated_properties(&mut trial);
    let kept = json!({"a": text, "c": text, "d": false, "e": false});
    assert_eq!(trial["items"], json!({"properties": kept, "required": ["a", "e", "other"]}));
    let intersected = json!({"properties": properties, "anyOf": [{"required": ["b"]}]});
    let mut trial = intersected.clone();
    drop_repeated_properties(&mut trial);
    assert_eq!(trial, intersected);
}
