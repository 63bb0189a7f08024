//! `dagmar reproduce`: past runs again on their recorded inputs, with every result compared.

mod changed_surroundings;
mod hidden_differences;
mod leftovers;
mod local_files;
mod original_retry;
mod outside;
mod protected_files;
mod python_environments;
mod verdicts;
mod with_changes;
