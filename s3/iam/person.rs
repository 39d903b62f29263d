//! The names that an OpenID Connect provider gives a person, for policies and logs.

use super::context::Value;

/// The maximum length of a name that is kept, in bytes.
const NAME_BYTES_MAX: usize = 255;

/// A person's names, as a session token carries them. An empty name means that the provider gave a name that cannot be
/// used. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Person {
    /// The claim `email`.
    #[prost(string, optional, tag = "1")]
    pub email: Option<String>,
    /// The claim `preferred_username`.
    #[prost(string, optional, tag = "2")]
    pub username: Option<String>,
}

impl Person {
    /// Keeps only the names that are safe to use as the name of a home folder. For example, the folder of a name with a
    /// slash would lie inside another person's folder.
    pub fn new(email: Option<&str>, is_email_verified: bool, username: Option<&str>) -> Person {
        Person {
            email: email.map(|email| {
                if is_email_verified {
                    safe_or_empty(email)
                } else {
                    String::new()
                }
            }),
            username: username.map(safe_or_empty),
        }
    }

    /// Returns the person's display name: the first usable of the email address, the username and `subject`.
    pub fn name<'a>(&'a self, subject: &'a str) -> &'a str {
        let mut names = self.email.iter().chain(&self.username);
        names
            .find(|name| !name.is_empty())
            .map_or(subject, String::as_str)
    }
}

/// Returns `name`, or an empty string if it is not safe as the name of a home folder.
fn safe_or_empty(name: &str) -> String {
    if name.len() > NAME_BYTES_MAX
        || name.contains(|letter: char| letter == '/' || letter.is_control())
    {
        return String::new();
    }
    name.to_owned()
}

/// Returns one of a person's names as the value of a condition key.
pub(super) fn name_value(name: Option<&str>) -> Value<'_> {
    match name {
        Some("") => Value::Unknown,
        name => name.into(),
    }
}

/// Returns the `aws:userid` of a subject that uses a role. The id is unique to the subject, and contains no slash.
pub(super) fn user_id(role: &str, subject: &str) -> String {
    format!("{role}:{}", subject.replace('%', "%25").replace('/', "%2F"))
}
