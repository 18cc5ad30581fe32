//! Resolves `previous_response_id` and each `item_reference` against the stored responses.
//!
//! References are looked up first and expanded later, so that the expanded size is known before memory is allocated.

use std::collections::HashMap;
use std::sync::Arc;

use serde_json::Value;

use super::Input;
use super::store::{Item, Store, not_found};
use crate::http::body::Size;
use crate::http::error::ApiError;
use crate::http::fields::missing;
use crate::http::ignored::Ignored;

const PREVIOUS: &str = "previous_response_id";

#[derive(Debug, Default)]
pub(super) struct References {
    /// The input and the output of the previous response.
    earlier: Arc<[Item]>,
    /// The referenced items, by the index of their reference in `input`.
    items: HashMap<usize, Item>,
}

impl References {
    /// # Errors
    /// 404 for an id that is not stored.
    pub fn find(body: &Value, store: &Store) -> Result<Self, ApiError> {
        let mut references = Self::default();
        if let Some(id) = body[PREVIOUS].as_str() {
            let unknown = || not_found("previous response", id, Some(PREVIOUS)).code("previous_response_not_found");
            references.earlier = store.conversation(id).ok_or_else(unknown)?;
        }
        let input = body["input"].as_array().into_iter().flatten();
        for (index, item) in input.enumerate().filter(|(_, item)| is_reference(item)) {
            let path = format!("input[{index}].id");
            let id =
                item["id"].as_str().ok_or_else(|| missing(&path, "give the id of an item of an earlier output"))?;
            let stored = store.item(id).ok_or_else(|| not_found("item", id, Some(&path)).code("item_not_found"))?;
            references.items.insert(index, stored);
        }
        Ok(references)
    }

    /// The size that they add to the body.
    pub fn size(&self) -> Size {
        self.earlier.iter().chain(self.items.values()).fold(Size::default(), |sum, item| sum + item.size)
    }

    /// The whole conversation: the earlier items, then `input` with each reference replaced by its item.
    pub fn expand(mut self, input: Vec<Value>, ignored: &Ignored) -> Vec<Input> {
        let stored = |path, item: Item| Input { path, value: item.value(), stored: Some(item) };
        let earlier =
            self.earlier.iter().cloned().enumerate().map(|(index, item)| stored(format!("{PREVIOUS}[{index}]"), item));
        let given = input.into_iter().enumerate().map(|(index, value)| {
            let path = format!("input[{index}]");
            let Some(item) = self.items.remove(&index) else { return Input { path, value, stored: None } };
            ignored.unread(value.as_object(), &path, &["type", "id"]);
            stored(path, item)
        });
        earlier.chain(given).collect()
    }
}

/// A reference may omit its `type`.
fn is_reference(item: &Value) -> bool {
    let is_bare_id = item["type"].is_null() && item["role"].is_null() && item["id"].is_string();
    item["type"] == "item_reference" || is_bare_id
}
