//! Conversions between a value and the `String` that holds its text form.

/// Implements `TryFrom<String>` with a type's `FromStr`, and the conversion to `String` with its
/// `Display`. `#[serde(try_from = "String", into = "String")]` requires both.
#[macro_export]
macro_rules! string_conversions {
    ($type:ty, $error:ty) => {
        impl TryFrom<String> for $type {
            type Error = $error;

            fn try_from(text: String) -> Result<Self, $error> {
                text.parse()
            }
        }

        impl From<$type> for String {
            fn from(value: $type) -> Self {
                value.to_string()
            }
        }
    };
}
