//! The JSON forms of fields that have no natural representation in JSON.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Serialises a protobuf enum field by name; a number that this version does not know becomes
/// `null`.
pub(crate) fn by_name<E: TryFrom<i32> + Serialize, N: Copy + Into<Option<i32>>, S: Serializer>(
    number: &N,
    out: S,
) -> Result<S::Ok, S::Error> {
    (*number)
        .into()
        .and_then(|number| E::try_from(number).ok())
        .serialize(out)
}

/// Reads a protobuf enum field by its name.
pub fn named<'de, E: Deserialize<'de> + Into<i32>, D: Deserializer<'de>>(
    input: D,
) -> Result<i32, D::Error> {
    E::deserialize(input).map(Into::into)
}

/// Bytes as a string in base64.
pub mod base64 {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use serde::{Deserialize, Deserializer, Serializer};

    /// Serialises bytes as base64.
    pub fn serialize<S: Serializer>(bytes: &[u8], out: S) -> Result<S::Ok, S::Error> {
        out.serialize_str(&STANDARD.encode(bytes))
    }

    /// Deserialises bytes from base64.
    pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<u8>, D::Error> {
        STANDARD
            .decode(String::deserialize(input)?)
            .map_err(serde::de::Error::custom)
    }
}
