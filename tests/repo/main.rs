//! Checks of the repository itself: source layout, and the recovery tables in the documentation.

mod recovery;
mod tidy;
