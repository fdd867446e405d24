//! Serde adapters that embed key rotation messages in control messages.
//!
//! Each embedded message is carried as a byte string in its own format, so that decoding it also
//! runs its own validation.

macro_rules! nested {
    ($module:ident, $type:ty) => {
        pub(super) mod $module {
            use serde::{
                Deserialize as _, Deserializer, Serialize as _, Serializer, de::Error as _,
            };

            pub(crate) fn serialize<S: Serializer>(
                value: &$type,
                serializer: S,
            ) -> Result<S::Ok, S::Error> {
                value.to_bytes().serialize(serializer)
            }

            pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
                deserializer: D,
            ) -> Result<$type, D::Error> {
                let bytes = Vec::<u8>::deserialize(deserializer)?;
                <$type>::from_bytes(&bytes).map_err(D::Error::custom)
            }
        }
    };
}

nested!(acknowledgement, overlay_key_rotation::Acknowledgement);
nested!(digest, overlay_key_rotation::RotationDigest);
