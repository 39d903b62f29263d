//! Keeps the secrets in admin requests out of the logs.
//!
//! A request is serialised for two readers: the node that runs it, and the logs. `Serialize` produces the form for the
//! logs, in which a [`SecretText`] is `null`. Only [`to_json_with_secrets`] produces the complete form. Code that
//! serialises a request in any other way therefore omits the secrets, and cannot leak them.

use std::borrow::Cow;
use std::cell::Cell;
use std::fmt;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use zeroize::Zeroizing;

thread_local! {
    /// Whether this thread is inside [`to_json_with_secrets`]. This is a thread-local because serde has no way to pass
    /// an argument to a field.
    static REVEALS_SECRETS: Cell<bool> = const { Cell::new(false) };
}

/// A secret in an admin request. `Debug` and `Serialize` hide the text, and dropping the value wipes it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct SecretText(Zeroizing<String>);

impl SecretText {
    /// Returns the text. The caller must not put it into a log or an error message.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<String> for SecretText {
    fn from(text: String) -> SecretText {
        SecretText(Zeroizing::new(text))
    }
}

impl From<&str> for SecretText {
    fn from(text: &str) -> SecretText {
        text.to_owned().into()
    }
}

impl fmt::Debug for SecretText {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("SecretText(..)")
    }
}

impl Serialize for SecretText {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        if is_for_logs() {
            out.serialize_none()
        } else {
            out.serialize_str(self.expose())
        }
    }
}

impl<'de> Deserialize<'de> for SecretText {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<SecretText, D::Error> {
        String::deserialize(input).map(SecretText::from)
    }
}

impl JsonSchema for SecretText {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "SecretText".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "string", "writeOnly": true })
    }
}

/// Returns the complete JSON of a request, for sending it to a node.
pub(crate) fn to_json_with_secrets(request: &impl Serialize) -> serde_json::Value {
    /// Hides the secrets again, even after a panic.
    struct HideOnDrop;

    impl Drop for HideOnDrop {
        fn drop(&mut self) {
            REVEALS_SECRETS.set(false);
        }
    }

    let _guard = HideOnDrop;
    REVEALS_SECRETS.set(true);
    serde_json::to_value(request).expect("a request has only text as the keys of its maps")
}

/// Whether the serialisation that is running on this thread produces the form for the logs.
pub(crate) fn is_for_logs() -> bool {
    !REVEALS_SECRETS.get()
}

/// A condition for `skip_serializing_if` that leaves a field out of the logs, but sends it to the node.
pub(crate) fn omit_from_logs<T>(_: &T) -> bool {
    is_for_logs()
}
