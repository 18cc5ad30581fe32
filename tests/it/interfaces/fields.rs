//! Turns JSON output into the paths of its fields, such as `.nodes[].name`.

use std::collections::BTreeSet;

use serde_json::Value;

/// The field paths of a JSON document, of JSON lines, or of the data of server-sent events. Other text has none.
pub fn paths(text: &str) -> BTreeSet<String> {
    let lines = text.lines().filter_map(|line| serde_json::from_str(line.trim_start_matches("data:")).ok());
    let documents: Vec<Value> = serde_json::from_str(text).map_or_else(|_| lines.collect(), |whole| vec![whole]);
    let mut paths = BTreeSet::new();
    for document in &documents {
        collect(document, "", &mut paths);
    }
    paths
}

fn collect(value: &Value, path: &str, paths: &mut BTreeSet<String>) {
    match value {
        Value::Array(items) => items.iter().for_each(|item| collect(item, &format!("{path}[]"), paths)),
        Value::Object(fields) => {
            for (key, value) in fields {
                let path = format!("{path}.{}", without_id(key));
                collect(value, &path, paths);
                paths.insert(path);
            }
        }
        _ => {}
    }
}

/// Replaces a node, layer or expert id in a key with a wildcard: `0.1` becomes `*`, and `node/1` becomes `node/*`.
fn without_id(key: &str) -> String {
    let (kind, id) = key.split_at(key.rfind('/').map_or(0, |slash| slash + 1));
    if id.starts_with(|c: char| c.is_ascii_digit()) { format!("{kind}*") } else { key.to_owned() }
}

#[test]
fn paths_cover_nested_fields_and_events() {
    let of = |text| Vec::from_iter(paths(text));
    assert_eq!(of(r#"{"a": [{"b": null}], "c": {"0.1": {"d": 1}}}"#), [".a", ".a[].b", ".c", ".c.*", ".c.*.d"]);
    assert_eq!(of(r#"{"node/1": {"q4": 0}}"#), [".node/*", ".node/*.q4"]);
    assert_eq!(of("event: x\ndata: {\"a\": 1}\n\ndata: {\"b\": 2}\n\ndata: [DONE]\n"), [".a", ".b"]);
}
