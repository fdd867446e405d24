//! The marks by which the overlay recognizes its objects in Docker, without I/O.
//!
//! Docker applies the filters of a listing only to some objects. For example, a swarm manager appends
//! all CSI volumes to every list of volumes (`getVolumesList` in moby's volume router).

use overlay_primitives::ownership::{Owned, Ownership};

use super::follow_queries::Volume;

/// The label of the services and volumes that carry messages. Its value is `true`.
pub const MESSAGE_LABEL: &str = "overlay.swarm-message";
/// The start of the name of those services and volumes. A hexadecimal fingerprint follows it.
pub const MESSAGE_PREFIX: &str = "ovl-message-";

/// Returns the `objects` that pass their ownership check.
pub fn owned<'a, T>(
    objects: impl IntoIterator<Item = T>,
    evidence: T::Evidence<'a>,
) -> Vec<Owned<T>>
where
    T: Ownership<Evidence<'a>: Copy>,
{
    let checked = objects.into_iter().map(|it| Owned::check(it, evidence));
    checked.filter_map(Result::ok).collect()
}

/// A user's copy of an object keeps the labels, so the name must match too.
fn is_message(name: &str, label: Option<&str>) -> bool {
    let fingerprint = name.strip_prefix(MESSAGE_PREFIX).unwrap_or_default();
    label == Some("true")
        && !fingerprint.is_empty()
        && fingerprint.bytes().all(|it| it.is_ascii_hexdigit())
}

impl Ownership for Volume {
    type Evidence<'a> = ();

    fn is_ours(&self, (): ()) -> bool {
        let label = self.labels.get(MESSAGE_LABEL).map(|it| it.expose());
        self.driver == "local" && self.scope == "local" && is_message(&self.name, label)
    }
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    use super::*;
    use crate::client::tolerant;

    /// Asserts that `object` is ours, and that each of the `changes` makes it foreign. A change is a
    /// JSON pointer with a new value.
    fn assert_marks<'a, T>(object: &Value, evidence: T::Evidence<'a>, changes: &[(&str, Value)])
    where
        T: DeserializeOwned + Ownership<Evidence<'a>: Copy>,
    {
        let is_ours = |it: &Value| tolerant::parse::<T>(it).unwrap().is_ours(evidence);
        assert!(is_ours(object), "{object}");
        for (pointer, value) in changes {
            let mut changed = object.clone();
            *changed.pointer_mut(pointer).unwrap() = value.clone();
            assert!(!is_ours(&changed), "{changed}");
        }
    }

    #[test]
    fn volume_needs_the_label_the_name_and_the_local_driver() {
        let volume = json!({
            "Name": "ovl-message-0123456789ab", "Driver": "local", "Scope": "local",
            "Labels": {"overlay.swarm-message": "true"},
        });
        let changes = [
            ("/Name", json!("db-data")),
            ("/Name", json!("ovl-message-")),
            ("/Name", json!("ovl-message-0123456789ab-copy")),
            ("/Driver", json!("disks:latest")),
            ("/Scope", json!("global")),
            ("/Labels", json!({"team": "shop"})),
            ("/Labels", json!(null)),
            ("/Labels/overlay.swarm-message", json!("false")),
        ];
        assert_marks::<Volume>(&volume, (), &changes);
    }
}
