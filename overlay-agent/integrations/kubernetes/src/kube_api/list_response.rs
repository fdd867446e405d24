//! Reads the response to a Kubernetes list request, one object at a time.
//!
//! The API server's watch cache returns a list in one response, however long it is. The decoded
//! objects of a large cluster would not fit in the agent's memory together.

use std::{fmt, io::BufRead};

use serde::{
    Deserialize, Deserializer,
    de::{self, DeserializeOwned, DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor},
};

/// Passes each object of the JSON list in `body` to `visit`, and returns the list's resource
/// version. After an error, the objects that were visited are only a part of the list.
pub fn read<K: DeserializeOwned>(
    body: impl BufRead,
    mut visit: impl FnMut(K),
) -> serde_json::Result<String> {
    let mut json = serde_json::Deserializer::from_reader(body);
    let version = json.deserialize_map(List(&mut visit))?;
    json.end().map(|()| version)
}

struct List<'a, K>(&'a mut dyn FnMut(K));
struct Items<'a, K>(&'a mut dyn FnMut(K));

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ListMetadata {
    resource_version: String,
}

impl<'de, K: Deserialize<'de>> Visitor<'de> for List<'_, K> {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a Kubernetes list")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<String, A::Error> {
        let (mut metadata, mut items) = (None, None);
        while let Some(name) = fields.next_key::<String>()? {
            match name.as_str() {
                "metadata" => metadata = Some(fields.next_value::<ListMetadata>()?),
                "items" => items = Some(fields.next_value_seed(Items(&mut *self.0))?),
                _ => {
                    fields.next_value::<IgnoredAny>()?;
                }
            }
        }
        match (metadata, items) {
            (Some(metadata), Some(())) => Ok(metadata.resource_version),
            (None, _) => Err(de::Error::missing_field("metadata")),
            (_, None) => Err(de::Error::missing_field("items")),
        }
    }
}

impl<'de, K: Deserialize<'de>> DeserializeSeed<'de> for Items<'_, K> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de, K: Deserialize<'de>> Visitor<'de> for Items<'_, K> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of Kubernetes objects")
    }

    /// An empty list of object metadata has `"items": null`.
    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while let Some(object) = items.next_element()? {
            (self.0)(object);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn collect(body: &[u8]) -> Option<(String, Vec<String>)> {
        let mut all = Vec::new();
        let version = read(body, |object: String| all.push(object)).ok()?;
        Some((version, all))
    }

    #[test]
    fn null_items_are_an_empty_list_but_missing_items_are_an_error() {
        let empty = collect(br#"{"metadata":{"resourceVersion":"7"},"items":null}"#);
        assert_eq!(empty, Some(("7".into(), Vec::new())));
        assert_eq!(collect(br#"{"metadata":{"resourceVersion":"7"}}"#), None);
        assert_eq!(collect(br#"{"metadata":{},"items":[]}"#), None);
    }

    proptest! {
        #[test]
        fn whole_list_is_read_and_truncated_list_is_rejected(
            items in prop::collection::vec(any::<String>(), 0..8),
            cut in any::<prop::sample::Index>(),
        ) {
            let list = json!({"kind": "List", "metadata": {"resourceVersion": "7"}, "items": &items});
            let body = list.to_string().into_bytes();
            prop_assert_eq!(collect(&body), Some(("7".to_owned(), items)));
            prop_assert_eq!(collect(&body[..cut.index(body.len())]), None);
        }
    }
}
