//! Checks of the repository itself: source layout, dependencies, and the recovery tables in the documentation.

mod dependencies;
mod recovery;
mod tidy;
