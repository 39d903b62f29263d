//! Finds the parts of a valid policy that probably do less than its author expects, such as those to which MinIO gives
//! a wider effect than AWS does.

use super::action::{Action, ActionSet};
use super::policy::{Policy, S3_ARN};

/// The maximum number of warnings about ignored elements.
const IGNORED_MAX: usize = 5;
/// The maximum number of characters of an ignored element that a warning shows.
const ELEMENT_CHARS_MAX: usize = 80;

impl Policy {
    /// Returns a sentence, without its full stop, for each likely mistake. The text is printable ASCII.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (number, statement) in (1..).zip(&self.statements) {
            if let Some(element) = &statement.ignored
                && warnings.len() < IGNORED_MAX
            {
                let element: String = element.chars().take(ELEMENT_CHARS_MAX).collect();
                warnings.push(format!(
                    "statement {number} names actions or resources that Hamster does not have, \
                     such as \"{}\", and they grant nothing",
                    element.escape_default()
                ));
            }
        }

        warnings.extend(self.warn_of_deny_without_versions());
        warnings.extend(self.warn_of_missing_listing());
        warnings
    }

    fn warn_of_deny_without_versions(&self) -> Vec<String> {
        let denies = self.statements.iter().filter(|statement| !statement.allows);
        let denied = denies.fold(ActionSet::default(), |all, deny| all | deny.actions);

        let mut warnings = Vec::new();
        for action in [Action::GET_OBJECT, Action::DELETE_OBJECT] {
            let of_version = action.of_version();
            if denied.contains(action) && !denied.contains(of_version) {
                warnings.push(format!(
                    "a Deny of {action} does not apply to a request with a version id, such as \
                     ?versionId=null: deny {of_version} too"
                ));
            }
        }
        warnings
    }

    fn warn_of_missing_listing(&self) -> Option<String> {
        let mut allows_listing_only_on_objects = false;
        for statement in &self.statements {
            if statement.allows && statement.actions.contains(Action::LIST_BUCKET) {
                if !statement.names_only_objects() {
                    return None;
                }
                allows_listing_only_on_objects = true;
            }
        }

        allows_listing_only_on_objects.then(|| {
            format!(
                "the policy allows no listing, because s3:ListBucket needs the resource \
                 {S3_ARN}BUCKET in addition to {S3_ARN}BUCKET/*"
            )
        })
    }
}
